"""The subsections of `spec.scaling`: replica ranges, step limits, metric targets and the scale target."""

from collections.abc import Callable
from typing import Annotated, Any, ClassVar, Self

from pydantic import BeforeValidator, Discriminator, Field, Tag, model_validator

from trimtab._project import DOCS
from trimtab_common.policy.base import DNS_NAME, Section
from trimtab_common.policy.quantity import PERCENT_POINTS, Duration
from trimtab_common.scaler_kinds import HPA, KINDS

NUMBER_TAG = "[number]"
RANGE_TAG = "[range]"
"""Union tags, which pydantic inserts into error paths. They cannot collide with field names."""
UNREACHABLE_CPU_PERCENT = 100_000_000
"""The CPU target of an HPA that should not scale on any metric: 1,000 cores for the smallest possible request."""
DEFAULT_STEP_PERCENT = 20
"""The default step size. At one step per 30 s, a bound triples in three minutes; larger steps risk overshoot."""
API_VERSION = r"^[a-z0-9.-]+/[a-z0-9]+$"
KIND = r"^[A-Z][A-Za-z0-9]*$"
COMMON_KINDS = {
    "Deployment": "apps/v1",
    "StatefulSet": "apps/v1",
    "ReplicaSet": "apps/v1",
    "ScaledObject": "keda.sh/v1alpha1",
    "LeaderWorkerSet": "leaderworkerset.x-k8s.io/v1",
    "Rollout": "argoproj.io/v1alpha1",
    "VLLMRuntime": "production-stack.vllm.ai/v1alpha1",
}
"""The workload kinds that editors suggest, with their API versions."""
DEFAULT_API_VERSIONS = COMMON_KINDS | {kind: scaler.api for kind, scaler in KINDS.items() if scaler != HPA}
"""Kinds whose `apiVersion` may be left out."""
_KIND_ALIASES = {kind.lower(): kind for kind in DEFAULT_API_VERSIONS} | {
    "deploy": "Deployment",
    "sts": "StatefulSet",
    "lws": "LeaderWorkerSet",
}
_UNSUPPORTED_KIND_ADVICE = {
    "HorizontalPodAutoscaler": "name the workload that the HPA scales, and Trimtab finds the HPA",
    "InferenceService": "KServe scales that. Annotate it with serving.kserve.io/autoscalerClass=external, "
    "which restarts its pods, "
    f"give its Deployment an HPA of another name, and name that Deployment here ({DOCS}/hpa.md)",
}

Replicas = Annotated[int, Field(ge=1, le=100_000)]
Percent = Annotated[int, Field(ge=1, le=1000), PERCENT_POINTS]
ReplicasOrZero = Annotated[int, Field(ge=0, le=100_000)]


class ReplicaRange(Section):
    """The range within which Trimtab may adjust this HPA bound."""

    from_: Replicas = Field(alias="from", description="The bound's initial and lowest value, in replicas.")
    to: Replicas = Field(description="The bound's highest value, in replicas.")

    @model_validator(mode="after")
    def _check_order(self) -> ReplicaRange:
        """Reject a range whose `from` is above its `to`."""
        if self.from_ > self.to:
            raise ValueError(f"from {self.from_} is above to {self.to}")
        return self


def _number_or_range(value: object) -> str:
    """Return the union tag that tells pydantic whether a value is a replica range or a plain number."""
    return RANGE_TAG if isinstance(value, dict | ReplicaRange) else NUMBER_TAG


NumberOrRange = Annotated[
    Annotated[Replicas, Tag(NUMBER_TAG)] | Annotated[ReplicaRange, Tag(RANGE_TAG)], Discriminator(_number_or_range)
]
ZeroOrMore = Annotated[
    Annotated[ReplicasOrZero, Tag(NUMBER_TAG)] | Annotated[ReplicaRange, Tag(RANGE_TAG)],
    Discriminator(_number_or_range),
]


class Steps(Section):
    """Rate limits for changes to minReplicas and maxReplicas, which start or stop pods immediately."""

    replicas: Annotated[int, Field(ge=1, le=100_000)] = Field(
        2, description="Largest change of a bound per step, in replicas, unless `percent` allows more."
    )
    percent: Annotated[int, Field(ge=0, le=100), PERCENT_POINTS] | None = Field(
        None, description="Largest change per step, in percent of the bound. Default: 20, or 0 if `replicas` is set."
    )
    every: Duration = Field(30.0, description="Cooldown between two increases of a bound.", validate_default=False)
    lowerEvery: Duration = Field(
        300.0, description="Cooldown between two decreases of a bound.", validate_default=False
    )

    def of(self, bound: int) -> int:
        """Return the largest allowed change, in replicas, of a bound whose current value is `bound`."""
        return max(self.replicas, -(-self._percent * bound // 100))

    def one_step_below(self, bound: int) -> int:
        """Return the lowest bound, up to rounding and at least 0, from which one step up reaches `bound`."""
        return max(0, min(bound - self.replicas, -(-100 * bound // (100 + self._percent))))

    @property
    def _percent(self) -> int:
        """The effective step percentage: as configured, else 0 if only `replicas` is set, else the default."""
        if self.percent is not None:
            return self.percent
        return 0 if "replicas" in self.model_fields_set else DEFAULT_STEP_PERCENT


class CpuTarget(Section):
    """CPU target, percent of the request."""

    target: Percent = Field(70, description="Target average CPU utilization, in percent of the request.")
    between: Annotated[list[Percent], Field(min_length=2, max_length=2)] | None = Field(
        None, description="Range within which Trimtab may tune the target, starting from its current value."
    )

    pointsPerDay: ClassVar[int] = 5
    """Largest raise of a tuned target in a day, percent points."""

    @model_validator(mode="after")
    def _check_target_in_range(self) -> CpuTarget:
        """Reject a `between` range that is reversed or does not contain `target`."""
        if self.between is not None and self.between[0] > self.between[1]:
            raise ValueError(f"between {self.between} must list the smaller number first")
        if self.between is not None and not self.between[0] <= self.target <= self.between[1]:
            raise ValueError(f"target {self.target} lies outside between {self.between}")
        return self


class RequestsTarget(Section):
    """The per-replica target of an HPA metric or KEDA trigger that counts in-flight requests."""

    between: Annotated[list[Annotated[int, Field(ge=1, le=100_000)]], Field(min_length=2, max_length=2)] = Field(
        description="Range within which Trimtab moves the target from its current value to the learned capacity."
    )

    @model_validator(mode="after")
    def _check_order(self) -> RequestsTarget:
        """Reject a `between` range that is reversed."""
        if self.between[0] > self.between[1]:
            raise ValueError(f"between {self.between} must list the smaller number first")
        return self


class MemoryTarget(Section):
    """Memory target, percent of the request."""

    target: Percent = Field(80, description="Target average memory utilization, in percent of the request.")


def _canonical_kind(typed: object) -> object:
    """Convert a spelling such as `deploy` or `deployments` to its Kubernetes kind; reject kinds that cannot scale."""
    if not isinstance(typed, str):
        return typed
    low = typed.lower()
    kind = _KIND_ALIASES.get(low) or _KIND_ALIASES.get(low.removesuffix("s")) or typed
    if kind in _UNSUPPORTED_KIND_ADVICE:
        raise ValueError(_UNSUPPORTED_KIND_ADVICE[kind])
    if kind in {"DaemonSet", "Job", "CronJob", "Pod"}:  # they have no scale subresource
        raise ValueError(f"must be Deployment, StatefulSet or ScaledObject, not {kind}")
    return kind


def _with_suggestions(pattern: str, *usual: str) -> Callable[[dict[str, Any]], None]:
    """Build a JSON Schema hook that makes editors suggest common values while accepting any that match `pattern`."""

    def extend(field: dict[str, Any]) -> None:
        """Replace a field's JSON Schema type with a choice between the suggested values and the pattern."""
        field.pop("pattern", None)
        if field.pop("type", None):
            field["anyOf"] = [{"type": "string", "enum": list(usual)}, {"type": "string", "pattern": pattern}]

    return extend


class ScaleTarget(Section):
    """The workload to scale, whose HPA Trimtab finds, or the KEDA ScaledObject that scales it."""

    apiVersion: Annotated[str, Field(pattern=API_VERSION)] = Field(
        "apps/v1",
        description="The workload's API version. Required only for less common kinds.",
        json_schema_extra=_with_suggestions(API_VERSION, *dict.fromkeys(COMMON_KINDS.values())),
    )
    kind: Annotated[str, BeforeValidator(_canonical_kind), Field(pattern=KIND)] = Field(
        "Deployment",
        description="Any kind with a scale subresource, ScaledObject if KEDA scales it, or PodAutoscaler.",
        json_schema_extra=_with_suggestions(KIND, *COMMON_KINDS),
    )
    name: Annotated[str, Field(pattern=DNS_NAME)] = Field(description="Name of the workload, or of the ScaledObject.")

    @property
    def api(self) -> str:
        """The target's API group and version: as configured, or the default for its kind."""
        return self.apiVersion if "apiVersion" in self.model_fields_set else DEFAULT_API_VERSIONS[self.kind]

    @model_validator(mode="after")
    def _check_api_version(self) -> Self:
        """Require `apiVersion` for a kind that has no default."""
        if "apiVersion" not in self.model_fields_set and self.kind not in DEFAULT_API_VERSIONS:
            raise ValueError(
                f"write the apiVersion of {self.kind} too, as its HPA has it: `kubectl api-resources` lists it"
            )
        return self
