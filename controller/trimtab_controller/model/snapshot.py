"""Everything that one tick may know about the world, as values."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any, Generic, TypeVar

from trimtab_controller.model.problem import Problem
from trimtab_controller.model.sample import Absent, Sample, Signal

T = TypeVar("T")

SYSTEMS = ("Prometheus", "Redis", "Kubernetes")


@dataclass(frozen=True, slots=True)
class Known(Generic[T]):
    """What a system answered. `Known(None)` is an answer too: "there is none"."""

    value: T


@dataclass(frozen=True, slots=True)
class Unknown:
    """The system did not answer, and why."""

    reason: str


@dataclass(frozen=True, slots=True)
class NotAsked:
    """The policy has no use for this reading."""


Reading = Known[T] | Unknown | NotAsked


def known(reading: Reading[T]) -> T | None:
    """What was answered; None too when nothing was."""
    return reading.value if isinstance(reading, Known) else None


_UNDEFINED = Absent("not defined by this policy")


@dataclass(frozen=True, slots=True)
class Instance:
    """One model server.

    Args:
        name: the value of the policy's `instances.key` label, usually the pod's name.
        endpoint: how clients reach it; None when a part of the template is not known.
        ready: what Kubernetes says; None when it was not asked or did not answer.
        uid: changes when a pod of the same name is another pod; None outside Kubernetes.
        terminating: its pod has been asked to stop.
        created_at: when its pod was created, seconds since the epoch: the start of its warm-up, with the wait for a node.
        ready_at: since when its pod is ready, seconds since the epoch, of a pod none of whose containers was ever started
            again. That is the end of its warm-up, unless its readiness probe failed later and passed anew, which Kubernetes
            does not tell apart: the first `ready_at` seen of a `uid` counts.
        pod: the name of its pod; None when that is not known.
    """

    name: str
    endpoint: str | None
    signals: Mapping[Signal, Sample]
    ready: bool | None = None
    uid: str | None = None
    terminating: bool = False
    created_at: float | None = None
    ready_at: float | None = None
    pod: str | None = None

    def signal(self, signal: Signal) -> Sample:
        """The sample of one signal; absent when the policy does not define it."""
        return self.signals.get(signal, _UNDEFINED)

    @property
    def serving(self) -> bool:
        """Whether it takes requests, as far as this tick knows. Silence takes no instance out."""
        return self.ready is not False and not self.terminating


@dataclass(frozen=True, slots=True)
class ScalerKind:
    """A kind of object that bounds the replicas of a workload: an HPA, unless it says otherwise (`controller/trimtab_controller/scaler/kinds.py`).

    Args:
        by: whose controller acts on it.
        word: what people call it; in lower case it is what kubectl takes.
        min, max, metrics: what it calls the fields in its spec that Trimtab may write.
        shares: whether another manager's hold on its `metrics` also stops Trimtab from moving the bounds.
        least, most: the bounds where the object gives none.
        current, desired: what it calls the numbers in its status that say what runs, and what it asks for.
        makes: the name of the HPA that is made from one, where its status does not tell it.
        part: the field that narrows it to a part of its workload. Such an object is left alone.
        sleeps: whether its workload may be put to sleep, and wakes again.
    """

    by: str = "Kubernetes"
    word: str = "HPA"
    api: str = "autoscaling/v2"
    kind: str = "HorizontalPodAutoscaler"
    plural: str = "horizontalpodautoscalers"
    min: str = "minReplicas"
    max: str = "maxReplicas"
    metrics: str = "metrics"
    shares: bool = True
    least: int = 1
    most: int = 0  # an HPA always gives its own
    current: str = "currentReplicas"
    desired: str = "desiredReplicas"
    makes: str = ""
    part: str = ""
    sleeps: bool = True

    @property
    def names(self) -> Mapping[str, str]:
        """By an HPA's name of a field, the name of it here."""
        return {"minReplicas": self.min, "maxReplicas": self.max, "metrics": self.metrics}


@dataclass(frozen=True, slots=True)
class ResourceTarget:
    """The target of one metric of an HPA: cpu or memory, percent of the request; or `requests`, the number that one replica should have inside."""

    name: str
    percent: int


@dataclass(frozen=True, slots=True)
class HpaSpec:
    """The part of an HPA that a policy may move."""

    target_kind: str
    target_name: str
    min_replicas: int
    max_replicas: int
    targets: tuple[ResourceTarget, ...]
    target_api: str = field(default="apps/v1", compare=False)


@dataclass(frozen=True, slots=True)
class Condition:
    """One of an HPA's conditions: `ScalingActive` is `true` or not, for a `reason` in one word and a `message` in many."""

    type: str
    true: bool
    reason: str
    message: str = ""


@dataclass(frozen=True, slots=True)
class ManagedFieldsEntry:
    """A manager as an entry of `managedFields` has it: which fields it set, by an HPA's names, and whether by server-side apply."""

    manager: str
    applies: bool = False
    since: str = ""
    fields: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class FieldOwner:
    """A manager that holds a field of the HPA which Trimtab would move (`controller/trimtab_controller/scaler/parse.py`).

    Args:
        manager: its name in `managedFields`, such as `kubectl-patch`.
        since: when it last wrote, as the API server says it.
        by_hand: whether it is a tool that a person runs, not a program that would put its values back.
    """

    manager: str
    field: str
    since: str
    by_hand: bool


@dataclass(frozen=True, slots=True)
class HpaView:
    """An HPA as the server holds it; or an object from which one is made, such as a ScaledObject, with the status of that HPA.

    Args:
        foreign_owner: who controls it if that is not us and it must be left alone, in words; None when it may be adopted.
        adopted: whether Trimtab has already applied it (a managedFields entry and the policy's annotation, which a person
            takes away to hand the HPA over anew).
        created: whether Trimtab made it.
        metrics: `spec.metrics` as it stands, raw; of a ScaledObject its triggers. Likewise `behavior`.
        paused: the value of the annotation `trimtab/paused`, or the annotation that pauses KEDA; None when absent.
        conditions: what the HPA's controller says of it, the latest.
        cpu_percent: mean CPU use of the pods, percent of the request, as the HPA last reckoned it; None when it cannot now.
        holder: whose value of a bound or a target must stay, so that nothing may be written; None when nothing forbids it.
        least: the least minReplicas, where its owner lets it scale to zero, or to KEDA's `idleReplicaCount`; None when not.
        hands: the managers of its fields, in the order of `managedFields`.
        deleted: whether it is being deleted.
        made: the name of the HPA that is made from it; empty when there is none.
        has_scaling_modifiers: whether a ScaledObject combines its triggers by a formula, so that KEDA ignores their thresholds.
        moved: the fields that the policy moves, by an HPA's names. Trimtab owns no others.
    """

    spec: HpaSpec
    name: str = ""
    namespace: str = ""
    scaler: ScalerKind = ScalerKind()
    metrics: tuple[Mapping[str, Any], ...] = ()
    behavior: Mapping[str, Any] | None = None
    current_replicas: int | None = None
    desired_replicas: int | None = None
    adopted: bool = False
    created: bool = False
    foreign_owner: str | None = None
    paused: str | None = None
    annotations: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    uid: str = ""
    resource_version: str = ""
    limited_by_max: bool = False
    conditions: tuple[Condition, ...] = ()
    cpu_percent: int | None = None
    holder: FieldOwner | None = None
    least: int | None = None
    hands: tuple[ManagedFieldsEntry, ...] = ()
    deleted: bool = False
    made: str = ""
    has_scaling_modifiers: bool = False
    moved: tuple[str, ...] = ("minReplicas", "maxReplicas", "metrics")

    @property
    def moved_names(self) -> str:
        """Return the moved fields as this kind of object spells them, for messages."""
        return ", ".join(self.scaler.names[name] for name in self.moved)


@dataclass(frozen=True, slots=True)
class ScaleView:
    """The scale subresource of an HPA's target: what is asked for and what exists."""

    spec_replicas: int
    status_replicas: int
    uid: str = ""
    """Of the target itself."""
    creation_failure: str = ""
    """Why its controller last failed to create a pod; empty if no pod is missing or the cause is not known."""


@dataclass(frozen=True, slots=True)
class Published:
    """What this policy's keys in Redis hold now: Trimtab's own last word, or another replica's."""

    seq: int
    epoch: int
    limit: int | None
    weights: Mapping[str, float] = field(default_factory=lambda: MappingProxyType({}))
    """By instance name."""
    published_at: float = 0.0
    limit_reason: str = ""
    """Why the limit was last moved between two publishes."""
    hpa: str = ""
    """The mark of the HPA that was there when last seen (`controller/trimtab_controller/decide/replicas/preconditions.py`); empty when none was."""


@dataclass(frozen=True, slots=True)
class DueWork:
    """Requests that can wait until this instant, seconds since the epoch."""

    at: float
    requests: int


@dataclass(frozen=True, slots=True)
class QueueView:
    """The request queue: waiting requests, live leases, and whether it has counters, as ours has once it was used.

    Args:
        depth: those that can wait are not counted.
        due: those, the first to be due first.
        due_starts: how many of them were started so far.
        takes: how long one of them takes, on average, seconds; 0 when that is not known.
    """

    depth: int
    in_flight: int
    has_counters: bool = False
    due: tuple[DueWork, ...] = ()
    due_starts: int = 0
    takes: float = 0.0


@dataclass(frozen=True, slots=True)
class Callers:
    """What clients say of themselves in Redis: whether somebody waits for a server, and their requests in flight."""

    wait: bool = False
    in_flight: float = 0.0


@dataclass(frozen=True, slots=True)
class ServiceSnapshot:
    """One policy's view at one instant.

    Args:
        at: the evaluation instant, seconds since the epoch; the same for all policies of a tick.
        metrics_problem: why Prometheus' answer is missing or known to be partial, in words; None when it is whole.
        instances_complete: whether every instance that exists is listed (Kubernetes answered, or was not asked and
            the metrics are whole): only then may an instance that is not listed be taken for gone.
        scraped_every: seconds between two scrapes of its instances; None when that is not known.
        others: instances of other workloads behind the same Service, such as a canary's: no replicas of what the policy scales.
        ready_pods: how many pods of the service Kubernetes calls ready; None when it does not say, or not which pods those are.
        client_errors: by endpoint, the error ratio that gateways and clients report; only of those that clearly fail.
    """

    policy: str
    at: float
    instances: tuple[Instance, ...]
    metrics_problem: str | None = None
    instances_complete: bool = True
    hpa: Reading[HpaView | None] = field(default_factory=NotAsked)
    scale: Reading[ScaleView | None] = field(default_factory=NotAsked)
    published: Reading[Published | None] = field(default_factory=NotAsked)
    queue: Reading[QueueView] = field(default_factory=NotAsked)
    scraped_every: float | None = None
    others: frozenset[str] = frozenset()
    ready_pods: int | None = None
    callers: Reading[Callers] = field(default_factory=NotAsked)
    client_errors: Mapping[str, float] = field(default_factory=lambda: MappingProxyType({}))


@dataclass(frozen=True, slots=True)
class Snapshot:
    """What one tick observed, by policy key (`namespace/name`), and what each system said of itself."""

    at: float
    services: Mapping[str, ServiceSnapshot]
    problems: tuple[Problem, ...] = ()
    """One line per system that failed, for the log: each is said once, not once per policy."""
    asked: tuple[str, ...] = SYSTEMS
    """The systems that these policies have a use for."""
    states: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    """By policy key, what the leader remembers, as it wrote it (`controller/trimtab_controller/clients/state_codec.py`)."""
