"""Decide whether the replicas are full, which they are when work waits for them, wherever it waits.

| where work waits | what shows it | it proves that the replicas are full |
|---|---|---|
| a server's own queue | its `queue` signal | once the queue has stood for a minute |
| a server's socket | the wait of Prometheus' scrapes | the same |
| the workers' queue | its depth, while the concurrency limit is reached | the same |
| the gateways | their admission counters | after two readings, since they count exactly |

What a full replica serves is its capacity, whatever was learned about it before.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import fsum
from statistics import fmean
from typing import NamedTuple

from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.replicas.measure.admission_load import full_replica_rps, overload_reason
from trimtab_controller.decide.replicas.measure.worker_queue import waiting_for_replicas
from trimtab_controller.decide.socket_wait import untimed_wait
from trimtab_controller.decide.view import ServiceView

STANDING_SECONDS = 60.0
"""A queue is standing once it has lasted this long. Shorter adds replicas for a burst that is about to drain."""
BATCHING_SLO_SHARE = 0.25
"""Requests that wait for less than this share of the latency target may only be waiting for the next batch."""


class Fullness(NamedTuple):
    """What the waiting work says about the replicas.

    Args:
        has_backlog: whether many requests wait in the servers or at the gateways at this moment.
        is_full: whether work has waited for long enough to prove it.
        replica_rps: what one full replica serves now, where the servers' averages would lag; otherwise 0.
    """

    has_backlog: bool
    is_full: bool
    replica_rps: float


def measure_fullness(view: ServiceView, queue_since: float | None, members: Sequence[Member]) -> Fullness:
    """Return whether the replicas are full.

    Args:
        queue_since: since when `is_work_waiting` has been true.
        members: the replicas whose rates cover a whole window.
    """
    is_standing = has_standing_queue(view, queue_since)
    admitted_rps = full_replica_rps(view)
    # A stored backlog fills idle replicas at once, long before their average load shows it.
    is_draining = is_standing and has_stored_backlog(view)
    draining_rps = fmean(member.facts.served for member in members) if is_draining else 0.0
    return Fullness(
        has_backlog=has_backlog(view) or overload_reason(view) is not None,
        is_full=is_standing or admitted_rps > 0.0,
        replica_rps=max(admitted_rps, draining_rps),
    )


def is_work_waiting(view: ServiceView) -> bool:
    """Return whether a backlog waits for the replicas now, in the servers or in the workers' queue."""
    return are_servers_full(view) or has_stored_backlog(view)


def is_only_stored(view: ServiceView) -> bool:
    """Return whether the backlog is in the workers' queue alone, where any new replica can take it."""
    return has_stored_backlog(view) and not are_servers_full(view)


def has_standing_queue(view: ServiceView, queue_since: float | None) -> bool:
    """Return whether work has been waiting for longer than a burst lasts."""
    return queue_since is not None and view.now - queue_since >= STANDING_SECONDS


def queue_length(member: Member) -> float:
    """Return how many requests are known to wait in a server or in its socket."""
    reported = member.seen and member.seen.fresh_value(Signal.QUEUE)
    return reported or untimed_wait(member) * member.facts.served  # Little's law


def waiting_in_servers(view: ServiceView) -> float:
    """Return how many requests are known to wait in the servers."""
    return fsum(map(queue_length, view.serving))


def queued_share(view: ServiceView) -> float:
    """Return the share of the replicas for which a request waits."""
    queued = sum(queue_length(member) >= 1.0 for member in view.serving) + waiting_for_replicas(view)
    return min(queued / len(view.serving), 1.0)


def has_backlog(view: ServiceView) -> bool:
    """Return whether more requests wait in the servers than there are servers, and for long enough to matter."""
    waiting = waiting_in_servers(view)
    if waiting <= len(view.serving):
        return False
    return view.level.slow is not None or waiting > BATCHING_SLO_SHARE * _served_within_target(view)


def has_stored_backlog(view: ServiceView) -> bool:
    """Return whether the workers' queue holds more work for the replicas than they finish within the latency target.

    The concurrency limit gives the servers no more than they can take, so their own latency does not show that.
    """
    waiting = waiting_for_replicas(view)
    return waiting > len(view.serving) and waiting > _served_within_target(view) > 0.0


def are_servers_full(view: ServiceView) -> bool:
    """Return whether at least half of the servers share a backlog while they work. Hung servers are not full."""
    if not has_backlog(view) or queued_share(view) < 0.5:
        return False
    return any(m.facts.served or (m.seen and m.seen.fresh_value(Signal.TOKENS)) for m in view.serving)


def _served_within_target(view: ServiceView) -> float:
    """Return how many requests the replicas finish in the time for which a request may wait."""
    slo = view.policy.spec.slo
    return slo.tokens.get(Signal.TTFT, slo.latency) * fsum(member.facts.served for member in view.serving)
