"""The state that `decide()` keeps for one policy between ticks. Losing it slows the controller, but is never unsafe."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from types import MappingProxyType
from typing import Any

from trimtab_common.signals import Signal
from trimtab_controller.model.client_history import ClientHistory
from trimtab_controller.model.concurrency_state import ConcurrencyState
from trimtab_controller.model.gpu_pool import GpuUsage
from trimtab_controller.model.replicas_state import ReplicasState

STATE_VERSION = 4
"""Rises when stored values change their meaning."""


def retain_only(kept: Collection[str], *remembered: dict[Any, Any]) -> None:
    """Remove from each dict the entries of all policies that are not in `kept`. A key is a policy key, or a tuple
    with one.
    """
    for table in remembered:
        for key in tuple(table):
            if not any(part in kept for part in (key if isinstance(key, tuple) else (key,))):
                table.pop(key, None)


def read_only[K, V](mapping: Mapping[K, V]) -> Mapping[K, V]:
    """Return a read-only copy of a mapping."""
    return MappingProxyType(dict(mapping))


@dataclass(frozen=True, slots=True)
class InstanceState:
    """One instance's remembered state. It is reset when the instance's pod gets another `uid`.

    Args:
        capacity: the latest estimate in requests/s, or for an LLM as a share of a healthy server's; None
            before the first.
        endpoint: its last known address, so that a Kubernetes outage removes no instance from the ranking.
        routable: whether its pod was ready and not terminating when last known.
        serving_since: when it was first seen ready, for slow start; None if that was before this state began.
        known: every signal that it has reported, so that a missing one counts as a gap rather than as zero.
    """

    uid: str | None = None
    capacity: float | None = None
    endpoint: str | None = None
    routable: bool | None = None
    serving_since: float | None = None
    known: frozenset[Signal] = frozenset()


class InstanceFault(StrEnum):
    """How an outlier differs from the other instances."""

    FAILING = "failing"
    SLOW = "slow"


@dataclass(frozen=True, slots=True)
class OutlierRecord:
    """An instance that is, or recently was, failing or slow. Times are in seconds since the epoch.

    Args:
        uid: of its pod. A new pod with the same name starts without a record.
        fault: its current fault, if any.
        value: its latency or error ratio when the fault was last seen.
        since: when the fault began, or after a panic, when it begins to count.
        until: when its latest ejection ends; None if it was never ejected.
        ejections: the number of ejections in a row.
        by_clients: whether only gateways and clients have seen it fail, and its own metrics have not.
        by_rejections: whether it fails by an excess of 4xx responses. `value` is then their share.
    """

    uid: str | None
    fault: InstanceFault | None
    value: float
    since: float
    until: float | None = None
    ejections: int = 0
    by_clients: bool = False
    by_rejections: bool = False


@dataclass(frozen=True, slots=True)
class PrefixCacheState:
    """What is known about one LLM server's prefix cache.

    Args:
        tokens: its last known size.
        serving_since: when the server last started with an empty cache; None if that is unknown.
        arrived: the server's last request counter, whose reset reveals a restart.
    """

    tokens: int | None = None
    serving_since: float | None = None
    arrived: float | None = None


@dataclass(frozen=True, slots=True)
class RoutingState:
    """The routing controller's state, by instance name.

    Args:
        weights: the last published weights, for ticks in which Redis does not answer.
        records: the current and recent outliers.
        caches: the prefix caches of LLM servers; empty for other services.
    """

    weights: Mapping[str, float] = field(default_factory=lambda: MappingProxyType({}))
    records: Mapping[str, OutlierRecord] = field(default_factory=lambda: MappingProxyType({}))
    caches: Mapping[str, PrefixCacheState] = field(default_factory=lambda: MappingProxyType({}))


@dataclass(frozen=True, slots=True)
class GpuPoolState:
    """The last readings of a GPU pool's member. Grants are not remembered, but read from the autoscalers.

    Args:
        usage: its workload's GPUs when they were last known.
        other_gpus: those that workloads outside the pool used of its quota.
        usable_gpus: the smaller size at which the pool was divided because of unschedulable pods, if it was.
    """

    usage: GpuUsage | None = None
    other_gpus: int = 0
    usable_gpus: int | None = None


@dataclass(frozen=True, slots=True)
class PolicyState:
    """Everything remembered about one policy. Field names are stored in Redis: see `stored_as` before renaming one.

    Args:
        at: the time of the last tick.
        instances: each instance's state, by name.
        routing: like `concurrency` and `replicas`, the private state of one controller.
        begun: whether a complete list of instances has been seen. Until then, none counts as new.
        gpu_pool: None unless the policy is a member of one.
        version: below `STATE_VERSION` until `state_migration` has converted the state of an earlier release.
        clients: None unless the service has a queue or a gateway.
    """

    at: float | None = None
    instances: Mapping[str, InstanceState] = field(default_factory=lambda: MappingProxyType({}))
    routing: RoutingState = field(default_factory=RoutingState)
    concurrency: ConcurrencyState = field(default_factory=ConcurrencyState)
    replicas: ReplicasState = field(default_factory=ReplicasState)
    begun: bool = True
    gpu_pool: GpuPoolState | None = None
    version: int = STATE_VERSION
    clients: ClientHistory | None = None
