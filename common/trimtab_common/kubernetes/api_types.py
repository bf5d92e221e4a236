"""Strict models of the Kubernetes objects that Trimtab reads. A malformed object is rejected before it is used."""

from collections.abc import Callable, Mapping
from typing import Annotated, Any

from pydantic import AliasChoices, BaseModel, ConfigDict, Field, ValidationError

from trimtab_common.errors import Rejected
from trimtab_common.scaler_kinds import HPA, KINDS

SYSTEM = "Kubernetes"
Replicas = Annotated[int, Field(ge=0, le=2**31 - 1)]
Text = Annotated[str, Field(max_length=1 << 20)]
"""Text with a length limit, which also makes pydantic reject lone surrogates."""
type Raw = Mapping[str, Any]


class _Part(BaseModel):
    model_config = ConfigDict(strict=True)


class _Manager(_Part):
    manager: Text = ""
    operation: Text = ""
    subresource: Text = ""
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


class RawCondition(_Part):
    """One status condition."""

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


def _aliases(name: str) -> AliasChoices:
    """Return the names that the supported kinds of autoscaler use for one field."""
    return AliasChoices(*(getattr(scaler, name) for scaler in KINDS.values()))


class _ScalingModifiers(_Part):
    formula: Text | None = None


class _Advanced(_Part):
    scalingModifiers: _ScalingModifiers | None = None


class _Spec(_Part):
    scaleTargetRef: _Target
    minReplicas: Replicas | None = Field(None, validation_alias=_aliases("min"))
    maxReplicas: Replicas | None = Field(None, validation_alias=_aliases("max"))
    idleReplicaCount: Replicas | None = None
    pollingInterval: Replicas | None = None
    cooldownPeriod: Replicas | None = None
    advanced: _Advanced | None = None
    metrics: list[Metric] | None = Field(None, validation_alias=_aliases("metrics"))


class _Status(_Part):
    hpaName: Text | None = None
    lastScaleTime: Text | None = None
    currentReplicas: Replicas | None = Field(None, validation_alias=_aliases("current"))
    desiredReplicas: Replicas | None = Field(None, validation_alias=_aliases("desired"))
    conditions: list[RawCondition] | None = None
    currentMetrics: list[Metric] | None = None


class RawAutoscaler(_Part):
    """An HPA, ScaledObject or PodAutoscaler. The API server omits `kind` from the items of an HPA list."""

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


class Workload(_Part):
    """A workload of any kind, of which only the metadata is read."""

    metadata: _Metadata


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
    conditions: list[RawCondition] | None = None
    containerStatuses: list[_Container] | None = None
    initContainerStatuses: list[_Container] | None = None


class Pod(_Part):
    """A pod."""

    metadata: _Metadata
    status: _PodStatus = _PodStatus()


class _ServiceSpec(_Part):
    selector: dict[str, Text] | None = None


class Service(_Part):
    """A Service."""

    metadata: _Metadata
    spec: _ServiceSpec = _ServiceSpec()


def parse_object[M: BaseModel](kind: type[M], raw: object) -> M:
    """Validate a raw API object against a model, and return the model.

    Raises:
        Rejected: it is none; the message names the first field that is wrong.
    """
    try:
        return kind.model_validate(raw)
    except ValidationError as error:
        wrong = ".".join(map(str, error.errors(include_url=False)[0]["loc"])) or "no object"
        raise Rejected(SYSTEM, f"the answer is no {kind.__name__} as the API describes it: {wrong}") from None


def parse_list[T](raw: Raw, kind: str, read: Callable[[Raw], T]) -> list[T | None]:
    """Parse each item of a Kubernetes list with `read`. A malformed item becomes None, and affects no other.

    Raises:
        Rejected: it is no such list.
    """
    items = raw.get("items")
    if raw.get("kind", f"{kind}List") != f"{kind}List" or not isinstance(items, list):
        raise Rejected(SYSTEM, f"the answer is no {kind}List")

    def one(item: Raw) -> T | None:
        """Parse one item, or return None if it is malformed."""
        try:
            return read(item)
        except Rejected:
            return None

    return [one(item) for item in items]
