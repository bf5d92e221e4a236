"""The document `kind: GpuPool`, and the section `scaling.gpuPool` with which a policy joins one."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Literal, Self

from pydantic import Field, PrivateAttr, model_validator

from trimtab_common.policy.base import DNS_NAME, Section
from trimtab_common.policy.scaling import ScaleTarget

RESOURCE_NAME = r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?/[A-Za-z0-9]([-A-Za-z0-9_.]*[A-Za-z0-9])?$"
POOL_REFERENCE = r"^([a-z0-9][-a-z0-9.]{0,252}/)?[a-z0-9][-a-z0-9.]{0,252}$"

Name = Annotated[str, Field(pattern=DNS_NAME)]


@dataclass(frozen=True, slots=True)
class PoolMember:
    """What is needed to count the GPUs of one member of a pool."""

    policy: str
    target: ScaleTarget
    gpus_per_replica: int | None = None

    @property
    def namespace(self) -> str:
        """The namespace of its policy and its workload."""
        return self.policy.partition("/")[0]


class GpuPoolMetadata(Section):
    """Which GPU pool this is."""

    name: Name = Field(description="The name by which policies join it.")
    namespace: Name = Field("default", description="The namespace of its ResourceQuota, and by default of its models.")
    labels: dict[str, str] | None = Field(None, description="Ignored; for tools that add them.")
    annotations: dict[str, str] | None = Field(None, description="Ignored; for tools that add them.")


class GpuPoolSpec(Section):
    """The GPUs that the pool's models share."""

    gpus: Annotated[int, Field(ge=1, le=1_000_000)] | None = Field(None, description="The number of GPUs.")
    resourceQuota: Name | None = Field(None, description="A ResourceQuota whose limit is the number of GPUs.")
    resource: Annotated[str, Field(pattern=RESOURCE_NAME)] = Field(
        "nvidia.com/gpu", description="The name of a GPU in pod templates and in the quota."
    )
    namespaces: list[Name] = Field(
        default_factory=list, description="The namespaces whose policies may join, besides the pool's own."
    )

    @model_validator(mode="after")
    def _check_size(self) -> Self:
        """Require exactly one source for the number of GPUs."""
        if self.gpus is not None and self.resourceQuota is not None:
            raise ValueError("give gpus or resourceQuota, not both")
        if self.gpus is None and self.resourceQuota is None:
            raise ValueError("a GPU pool needs either gpus or resourceQuota, such as `gpus: 16`")
        return self


class GpuPool(Section):
    """A fixed number of GPUs that several models share."""

    apiVersion: Literal["trimtab/v1"] = Field(description="Version of this schema.")
    kind: Literal["GpuPool"] = Field(description="Always GpuPool.")
    metadata: GpuPoolMetadata = Field(description="Which GPU pool this is.")
    spec: GpuPoolSpec = Field(description="Its size, and who may join it.")
    _inactive_members: tuple[PoolMember, ...] = PrivateAttr(())

    @classmethod
    def of_unknown_size(cls, key: str) -> GpuPool:
        """Return a stand-in for an invalid or missing pool. It states no size, so its members keep what they have."""
        namespace, _, name = key.partition("/")
        metadata = GpuPoolMetadata.model_construct(name=name, namespace=namespace)
        spec = GpuPoolSpec.model_construct()
        return cls.model_construct(apiVersion="trimtab/v1", kind="GpuPool", metadata=metadata, spec=spec)

    @property
    def has_size(self) -> bool:
        """Whether it states its GPUs or a ResourceQuota, as every valid pool does."""
        return self.spec.gpus is not None or self.spec.resourceQuota is not None

    @property
    def namespaces(self) -> frozenset[str]:
        """The namespaces whose policies may join."""
        return frozenset({self.metadata.namespace, *self.spec.namespaces})

    @property
    def inactive_members(self) -> tuple[PoolMember, ...]:
        """The members whose policies are invalid and have no last good version. Their workloads still hold GPUs."""
        return self._inactive_members

    def with_inactive_members(self, members: Iterable[PoolMember]) -> GpuPool:
        """Return the pool with these inactive members."""
        pool = self.model_copy()
        pool._inactive_members = tuple(members)  # noqa: SLF001 - its own class
        return pool

    @property
    def key(self) -> str:
        """The `namespace/name` that identifies this pool in logs and metrics."""
        return f"{self.metadata.namespace}/{self.metadata.name}"


class GpuPoolMembership(Section):
    """The GPU pool from which this model's replicas take their GPUs. Joining hands over maxReplicas."""

    name: Annotated[str, Field(pattern=POOL_REFERENCE)] = Field(description="The GpuPool's name, or namespace/name.")
    priority: Annotated[int, Field(ge=-1_000_000, le=1_000_000)] = Field(
        0, description="When the pool is too small, a higher priority gets the replicas for its load first."
    )
    gpusPerReplica: Annotated[int, Field(ge=1, le=100_000)] | None = Field(
        None, description="The GPUs of one replica, if its pod template does not state them."
    )
