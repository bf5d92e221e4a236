"""The parts of `spec.scaling`: numbers of replicas and how far they may move, in which steps, and the targets of metrics."""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, ClassVar, Self

from pydantic import BeforeValidator, Discriminator, Field, Tag, model_validator

from trimtab_controller.policy.base import DNS_NAME, Section
from trimtab_controller.policy.quantity import PERCENT_POINTS, Duration
from trimtab_controller.scaler.kinds import HPA, KINDS

NUMBER, RANGE = "[number]", "[range]"
"""Marks that pydantic puts into the place of a fault in one of two forms; no field has such a name."""
UNREACHED = 1000
"""Percent of the request: an HPA needs a metric, and this one never asks for more replicas."""
STEP_PERCENT = 20
"""Of a bound per step, where the policy says nothing: a warm-up of three minutes at a step every 30 s is three times as many."""
API_VERSION = r"^[a-z0-9.-]+/[a-z0-9]+$"
KIND = r"^[A-Z][A-Za-z0-9]*$"
USUAL = {
    "Deployment": "apps/v1",
    "StatefulSet": "apps/v1",
    "ReplicaSet": "apps/v1",
    "ScaledObject": "keda.sh/v1alpha1",
    "LeaderWorkerSet": "leaderworkerset.x-k8s.io/v1",
    "Rollout": "argoproj.io/v1alpha1",
    "VLLMRuntime": "production-stack.vllm.ai/v1alpha1",
}
"""What an editor offers."""
APIS = USUAL | {kind: scaler.api for kind, scaler in KINDS.items() if scaler != HPA}
"""Kinds whose `apiVersion` may be left out."""
_SPELLED = {kind.lower(): kind for kind in APIS} | {
    "deploy": "Deployment",
    "sts": "StatefulSet",
    "lws": "LeaderWorkerSet",
}
_INSTEAD = {
    "HorizontalPodAutoscaler": "name the workload that the HPA scales, and Trimtab finds the HPA",
    "InferenceService": "KServe scales that. Annotate it with serving.kserve.io/autoscalerClass=external, "
    "give its Deployment an HPA of another name, and name that Deployment here (docs/hpa.md)",
}

Replicas = Annotated[int, Field(ge=1, le=100_000)]
Percent = Annotated[int, Field(ge=1, le=1000), PERCENT_POINTS]
ReplicasOrNone = Annotated[int, Field(ge=0, le=100_000)]


class ReplicaRange(Section):
    """How far Trimtab may move this bound of the HPA."""

    from_: Replicas = Field(alias="from", description="The bound starts here and never goes below, in replicas.")
    to: Replicas = Field(description="The bound never goes above, in replicas.")

    @model_validator(mode="after")
    def _ordered(self) -> ReplicaRange:
        if self.from_ > self.to:
            raise ValueError(f"from {self.from_} is above to {self.to}")
        return self


def _number_or_range(value: object) -> str:
    return RANGE if isinstance(value, dict | ReplicaRange) else NUMBER


NumberOrRange = Annotated[
    Annotated[Replicas, Tag(NUMBER)] | Annotated[ReplicaRange, Tag(RANGE)], Discriminator(_number_or_range)
]
ZeroOrMore = Annotated[
    Annotated[ReplicasOrNone, Tag(NUMBER)] | Annotated[ReplicaRange, Tag(RANGE)], Discriminator(_number_or_range)
]


class Steps(Section):
    """How fast bounds move. Raising min starts pods at once and lowering max stops them, so both go in steps."""

    replicas: Annotated[int, Field(ge=1, le=100_000)] = Field(
        2, description="Largest change of a bound per step, where `percent` of the bound is not more."
    )
    percent: Annotated[int, Field(ge=0, le=100), PERCENT_POINTS] | None = Field(
        None, description="The same in percent of the bound; default 20, or 0 where `replicas` is given."
    )
    every: Duration = Field(30.0, description="Shortest time between two raises of a bound.", validate_default=False)
    lowerEvery: Duration = Field(
        300.0, description="Shortest time between two lowerings of a bound.", validate_default=False
    )

    def of(self, bound: int) -> int:
        """The largest step of a bound that stands at so many replicas."""
        return max(self.replicas, -(-self._percent * bound // 100))

    def under(self, bound: int) -> int:
        """A bound from which one step up reaches this one; the lowest but for rounding. Not below 0."""
        return max(0, min(bound - self.replicas, -(-100 * bound // (100 + self._percent))))

    @property
    def _percent(self) -> int:
        if self.percent is not None:
            return self.percent
        return 0 if "replicas" in self.model_fields_set else STEP_PERCENT


class CpuTarget(Section):
    """CPU target, percent of the request."""

    target: Percent = Field(70, description="Average CPU use to aim at, percent of the request.")
    between: Annotated[list[Percent], Field(min_length=2, max_length=2)] | None = Field(
        None, description="Lets Trimtab tune the target inside this range, from the one that stands."
    )

    pointsPerDay: ClassVar[int] = 5
    """Largest raise of a tuned target in a day, percent points."""

    @model_validator(mode="after")
    def _inside(self) -> CpuTarget:
        if self.between is not None and self.between[0] > self.between[1]:
            raise ValueError(f"between {self.between} has its larger number first")
        if self.between is not None and not self.between[0] <= self.target <= self.between[1]:
            raise ValueError(f"target {self.target} lies outside between {self.between}")
        return self


class RequestsTarget(Section):
    """The target of a metric or KEDA trigger that counts running requests: how many one replica should have inside."""

    between: Annotated[list[Annotated[int, Field(ge=1, le=100_000)]], Field(min_length=2, max_length=2)] = Field(
        description="Trimtab moves the target inside this range, from the one that stands, to what it learns."
    )

    @model_validator(mode="after")
    def _ordered(self) -> RequestsTarget:
        if self.between[0] > self.between[1]:
            raise ValueError(f"between {self.between} has its larger number first")
        return self


class MemoryTarget(Section):
    """Memory target, percent of the request."""

    target: Percent = Field(80, description="Average memory use to aim at, percent of the request.")


def _kind(typed: object) -> object:
    """The kind as Kubernetes spells it, whether `deployments`, `deploy` or `Deployment` was typed."""
    if not isinstance(typed, str):
        return typed
    low = typed.lower()
    kind = _SPELLED.get(low) or _SPELLED.get(low.removesuffix("s")) or typed
    if kind in _INSTEAD:
        raise ValueError(_INSTEAD[kind])
    if kind in {"DaemonSet", "Job", "CronJob", "Pod"}:  # they have no scale subresource
        raise ValueError(f"must be Deployment, StatefulSet or ScaledObject, not {kind}")
    return kind


def _suggest(pattern: str, *usual: str) -> Callable[[dict[str, Any]], None]:
    """An editor offers the usual values, and takes others too."""

    def extend(field: dict[str, Any]) -> None:
        field.pop("pattern", None)
        if field.pop("type", None):
            field["anyOf"] = [{"type": "string", "enum": list(usual)}, {"type": "string", "pattern": pattern}]

    return extend


class ScaleTarget(Section):
    """The workload to scale, whose HPA Trimtab finds; or KEDA's ScaledObject, which says what it scales."""

    apiVersion: Annotated[str, Field(pattern=API_VERSION)] = Field(
        "apps/v1",
        description="As in an HPA. Needed only for a kind that is not among those of `kind`.",
        json_schema_extra=_suggest(API_VERSION, *dict.fromkeys(USUAL.values())),
    )
    kind: Annotated[str, BeforeValidator(_kind), Field(pattern=KIND)] = Field(
        "Deployment",
        description="Anything with a scale subresource; ScaledObject where KEDA scales it.",
        json_schema_extra=_suggest(KIND, *USUAL),
    )
    name: Annotated[str, Field(pattern=DNS_NAME)] = Field(description="Name of the workload, or of the ScaledObject.")

    @property
    def api(self) -> str:
        """Group and version."""
        return self.apiVersion if "apiVersion" in self.model_fields_set else APIS[self.kind]

    @model_validator(mode="after")
    def _has_api(self) -> Self:
        if "apiVersion" not in self.model_fields_set and self.kind not in APIS:
            raise ValueError(
                f"write the apiVersion of {self.kind} too, as its HPA has it: `kubectl api-resources` lists it"
            )
        return self
