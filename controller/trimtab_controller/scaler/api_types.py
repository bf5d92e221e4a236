"""Kubernetes objects as the API describes what Trimtab reads of them. What is otherwise is refused, before anything is concluded."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, TypeVar

from pydantic import AliasChoices, BaseModel, ConfigDict, Field, ValidationError

from trimtab_controller.errors import Rejected
from trimtab_controller.scaler.kinds import HPA, KINDS

SYSTEM = "Kubernetes"
Replicas = Annotated[int, Field(ge=0, le=2**31 - 1)]
Text = Annotated[str, Field(max_length=1 << 20)]
"""A limit makes pydantic look at the characters too: half of one cannot be written anywhere."""
Raw = Mapping[str, Any]
M = TypeVar("M", bound=BaseModel)
T = TypeVar("T")


class _Part(BaseModel):
    model_config = ConfigDict(strict=True)


class _Manager(_Part):
    manager: Text = ""
    operation: Text = ""
    time: Text | None = None
    fieldsV1: dict[str, dict[str, Any] | None] | None = None


class _Owner(_Part):
    kind: Text
    name: Text
    apiVersion: Text = ""
    controller: bool | None = None


class _Metadata(_Part):
    name: Text
    namespace: Text = ""
    uid: Text = ""
    creationTimestamp: Text | None = None
    deletionTimestamp: Text | None = None
    labels: dict[str, Text] | None = None
    annotations: dict[str, Text] | None = None
    managedFields: list[_Manager] | None = None
    ownerReferences: list[_Owner] | None = None


class _Versioned(_Metadata):
    resourceVersion: Text


class Said(_Part):
    """One condition."""

    type: Text
    status: Text
    reason: Text | None = None
    message: Text | None = None
    lastTransitionTime: Text | None = None


class _Use(_Part):
    averageUtilization: Replicas | None = None


class _Resource(_Part):
    name: Text
    target: _Use | None = None
    current: _Use | None = None


class _Named(_Part):
    name: Text


class _Average(_Part):
    averageValue: Text | None = None


class _Counted(_Part):
    metric: _Named
    target: _Average = _Average()


class Metric(_Part):
    """One metric of an HPA, in its spec or in its status; or a trigger of KEDA, with `metadata`."""

    type: Text = ""
    resource: _Resource | None = None
    containerResource: _Resource | None = None
    external: _Counted | None = None
    pods: _Counted | None = None
    metadata: dict[str, Any] | None = None
    metricType: Text | None = None


class _Target(_Part):
    apiVersion: Text | None = None
    kind: Text | None = None
    name: Text


def _called(name: str) -> AliasChoices:
    """As each of the `KINDS` calls it."""
    return AliasChoices(*(getattr(scaler, name) for scaler in KINDS.values()))


class _ScalingModifiers(_Part):
    formula: Text | None = None


class _Advanced(_Part):
    scalingModifiers: _ScalingModifiers | None = None


class _Spec(_Part):
    scaleTargetRef: _Target
    minReplicas: Replicas | None = Field(None, validation_alias=_called("min"))
    maxReplicas: Replicas | None = Field(None, validation_alias=_called("max"))
    idleReplicaCount: Replicas | None = None
    advanced: _Advanced | None = None
    metrics: list[Metric] | None = Field(None, validation_alias=_called("metrics"))


class _Status(_Part):
    hpaName: Text | None = None
    currentReplicas: Replicas | None = Field(None, validation_alias=_called("current"))
    desiredReplicas: Replicas | None = Field(None, validation_alias=_called("desired"))
    conditions: list[Said] | None = None
    currentMetrics: list[Metric] | None = None


class Scaled(_Part):
    """An HPA, or an object of another of the `KINDS`. The API server leaves out the kind in a list of HPAs."""

    kind: Text = HPA.kind
    metadata: _Versioned
    spec: _Spec
    status: _Status | None = None


class _Identity(_Part):
    uid: Text = ""


class _Count(_Part):
    replicas: Replicas = 0
    selector: Text = ""


class Scale(_Part):
    """The scale subresource of a workload. The API server leaves out zeros and empty texts."""

    metadata: _Identity = _Identity()
    spec: _Count = _Count()
    status: _Count


class _Served(_Part):
    name: Text
    kind: Text


class ApiResources(_Part):
    """What one group and version of the API serves."""

    resources: list[_Served]


class _Container(_Part):
    restartCount: Replicas = 0


class _PodStatus(_Part):
    phase: Text = ""
    podIP: Text | None = None
    conditions: list[Said] | None = None
    containerStatuses: list[_Container] | None = None
    initContainerStatuses: list[_Container] | None = None


class Pod(_Part):
    """A pod."""

    metadata: _Metadata
    status: _PodStatus = _PodStatus()


def parsed(kind: type[M], raw: object) -> M:
    """The object, as one of that kind.

    Raises:
        Rejected: it is none; the message names the first field that is wrong.
    """
    try:
        return kind.model_validate(raw)
    except ValidationError as error:
        wrong = ".".join(map(str, error.errors(include_url=False)[0]["loc"])) or "no object"
        raise Rejected(SYSTEM, f"the answer is no {kind.__name__} as the API describes it: {wrong}") from None


def listed(raw: Raw, kind: str, read: Callable[[Raw], T]) -> list[T | None]:
    """The items of a list of that kind, with None in place of each that cannot be read: it is its owner's trouble alone.

    Raises:
        Rejected: it is no such list.
    """
    items = raw.get("items")
    if raw.get("kind", f"{kind}List") != f"{kind}List" or not isinstance(items, list):
        raise Rejected(SYSTEM, f"the answer is no {kind}List")

    def one(item: Raw) -> T | None:
        try:
            return read(item)
        except Rejected:
            return None

    return [one(item) for item in items]
