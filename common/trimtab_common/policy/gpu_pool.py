"""The document `kind: GpuPool`, and the section `scaling.gpuPool` with which a policy joins one."""

from __future__ import annotations

from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from trimtab_common.policy.base import DNS_NAME, Section

Name = Annotated[str, Field(pattern=DNS_NAME)]


class GpuPoolMetadata(Section):
    """Which GPU pool this is."""

    name: Name = Field(description="The name by which policies join it.")
    namespace: Name = Field("default", description="The namespace of its ResourceQuota, and by default of its models.")


class GpuPoolSpec(Section):
    """The GPUs that the pool's models share."""

    gpus: Annotated[int, Field(ge=1, le=1_000_000)] | None = Field(None, description="The number of GPUs.")
    resourceQuota: Name | None = Field(None, description="A ResourceQuota whose limit is the number of GPUs.")
    resource: str = Field("nvidia.com/gpu", description="The name of a GPU in pod templates and in the quota.")
    namespaces: list[Name] = Field(
        default_factory=list, description="The namespaces whose policies may join. Default: only the pool's own."
    )

    @model_validator(mode="after")
    def _check_size(self) -> Self:
        """Require exactly one source for the number of GPUs."""
        if (self.gpus is None) == (self.resourceQuota is None):
            raise ValueError("a GPU pool needs either gpus or resourceQuota, such as `gpus: 16`")
        return self


class GpuPool(Section):
    """A fixed number of GPUs that several models share."""

    apiVersion: Literal["trimtab/v1"] = Field(description="Version of this schema.")
    kind: Literal["GpuPool"] = Field(description="Always GpuPool.")
    metadata: GpuPoolMetadata = Field(description="Which GPU pool this is.")
    spec: GpuPoolSpec = Field(description="Its size, and who may join it.")

    @property
    def key(self) -> str:
        """The `namespace/name` that identifies this pool in logs and metrics."""
        return f"{self.metadata.namespace}/{self.metadata.name}"


class GpuPoolMembership(Section):
    """The GPU pool from which this model's replicas take their GPUs. Joining hands over maxReplicas."""

    name: str = Field(description="The GpuPool's name, or namespace/name.")
    priority: Annotated[int, Field(ge=-1_000_000, le=1_000_000)] = Field(
        0, description="When the pool is too small, a higher priority gets the replicas for its load first."
    )
    gpusPerReplica: Annotated[int, Field(ge=1, le=100_000)] | None = Field(
        None, description="The GPUs of one replica, if its pod template does not state them."
    )
