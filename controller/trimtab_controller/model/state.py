"""What decide() remembers between ticks for one policy. A lost memory is a slower controller, never an unsafe one."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from types import MappingProxyType
from typing import Any, TypeVar

from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.sample import Signal

K = TypeVar("K")
V = TypeVar("V")


def retain_only(kept: Collection[str], *remembered: dict[Any, Any]) -> None:
    """Drop what is remembered of other policies than these. A key is a policy's, or a tuple that has one in it."""
    for table in remembered:
        for key in tuple(table):
            if not any(part in kept for part in (key if isinstance(key, tuple) else (key,))):
                table.pop(key, None)


def read_only(mapping: Mapping[K, V]) -> Mapping[K, V]:
    """A read-only copy."""
    return MappingProxyType(dict(mapping))


@dataclass(frozen=True, slots=True)
class InstanceState:
    """What is remembered of one instance; dropped when its pod becomes another pod (`uid`).

    Args:
        capacity: requests/s it can serve, last estimate; None until one was made.
        endpoint: how clients reach it, last known, so that an outage of Kubernetes takes no instance out of the ranking.
        routable: whether its pod was ready and not terminating when last known.
        serving_since: when it was first seen ready, for slow start; None when it served before this memory began.
        known: the signals that it has ever told: one of them that goes missing is a gap, not a zero.
    """

    uid: str | None = None
    capacity: float | None = None
    endpoint: str | None = None
    routable: bool | None = None
    serving_since: float | None = None
    known: frozenset[Signal] = frozenset()


class InstanceFault(StrEnum):
    """What is wrong with an instance, and not with the others."""

    FAILING = "failing"
    SLOW = "slow"


@dataclass(frozen=True, slots=True)
class OutlierRecord:
    """An instance that is, or lately was, failing or slow for reasons of its own. Seconds since the epoch.

    Args:
        uid: of its pod: another pod of the same name has no record.
        fault: what is wrong now; None when nothing is.
        value: its response time in seconds, or its error ratio, when last known to be wrong.
        since: when that began.
        until: when its last ejection ends; None when it was never ejected.
        ejections: how many there were in a row.
        by_clients: whether only gateways and clients have seen it fail, and its own metrics have not.
    """

    uid: str | None
    fault: InstanceFault | None
    value: float
    since: float
    until: float | None = None
    ejections: int = 0
    by_clients: bool = False


@dataclass(frozen=True, slots=True)
class RoutingState:
    """By instance name.

    Args:
        weights: as last published, for a tick on which Redis does not answer.
        records: almost always empty.
    """

    weights: Mapping[str, float] = field(default_factory=lambda: MappingProxyType({}))
    records: Mapping[str, OutlierRecord] = field(default_factory=lambda: MappingProxyType({}))


@dataclass(frozen=True, slots=True)
class ConcurrencyState:
    """What is remembered of a policy's limit. Losing it costs one period.

    Args:
        limit: as last set, requests.
        ready: instances that were ready then.
        slow_periods: periods in a row in which requests were slower than the SLO.
        climbing: whether no period has been slow yet, so that the limit may still be far too low.
        since: when the running period began, seconds on the clock of the loop that decides.
        start: always None; it stands in the documents of earlier versions.
    """

    limit: int | None = None
    ready: int | None = None
    slow_periods: int = 0
    climbing: bool = True
    since: float | None = None
    start: None = None


@dataclass(frozen=True, slots=True)
class PolicyState:
    """What is remembered of one policy.

    Args:
        at: the instant of the last tick.
        instances: what the view remembers of each instance, by name.
        routing: this and the next two: one state for each controller, by its name. No other controller reads it.
        begun: whether all instances were told once; until then none can be new.
    """

    at: float | None = None
    instances: Mapping[str, InstanceState] = field(default_factory=lambda: MappingProxyType({}))
    routing: RoutingState = field(default_factory=RoutingState)
    concurrency: ConcurrencyState = field(default_factory=ConcurrencyState)
    replicas: ReplicasState = field(default_factory=ReplicasState)
    begun: bool = True
