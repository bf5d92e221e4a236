"""Measure one tick's load: what the replicas serve, where work waits for them, and the latency that callers see.

| where work waits | what shows it | it proves that the replicas are full |
|---|---|---|
| a server's own queue | its `queue` signal | once the queue has stood for a minute |
| a server's socket | the wait of Prometheus' scrapes | the same |
| the workers' queue | its depth, while the concurrency limit is reached | the same |
| a plain list | its length | the same |
| the gateways | their admission counters | after two readings, since they count exactly |

What a full replica serves is its capacity, whatever was learned about it before.
"""

from dataclasses import dataclass, replace
from math import fsum

from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.queues import total_queue
from trimtab_controller.decide.replicas.measure.admission_load import callers_level, overload_reason
from trimtab_controller.decide.replicas.measure.worker_queue import (
    UsableReplicas,
    find_bottleneck,
    most_usable_replicas,
    published_limit,
)
from trimtab_controller.decide.socket_wait import untimed_wait
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import ServiceLevel
from trimtab_controller.model.reason import Reason
from trimtab_controller.model.snapshot import Known, QueueView, known

STANDING_SECONDS = 60.0
"""A queue is standing once it has lasted this long. Shorter adds replicas for a burst that is about to drain."""
BATCHING_SLO_SHARE = 0.25
"""Requests that wait for less than this share of the latency target may only be waiting for the next batch."""

LASTING_GROWTH_FACTOR = 2
"""A backlog's growth counts as arrivals up to this multiple of the last tick's. Higher takes a batch for a new rate."""


@dataclass(frozen=True, slots=True)
class Load:
    """The load of a service in one tick. The sizing rules read it in place of the view's level and queues.

    Args:
        level: the latency and errors that callers see.
        served_rps: the requests that all replicas finish.
        lost_replicas: the pods that have served, and are unready now. They count against minReplicas until they go.
        in_servers: the requests that are known to wait in the servers and their sockets.
        at_gateways: the requests that wait for admission.
        queue: the workers' queue and the HTTP jobs; None if that is unknown.
        in_workers_queue: the workers' part of its depth; None if that is unknown.
        bottleneck: set while the workers' queue stands for another reason than a lack of replicas.
        usable: how many replicas the workers' backlog can fill within `concurrency.max`.
        gateway_overload: what shows at the gateways that the servers are full.
        queued_share: the share of the replicas for which a request waits.
        has_server_backlog: whether more requests wait in the servers than there are servers, for long enough to matter.
        are_servers_full: whether at least half of the servers share that backlog while they work. Hung ones do not.
        has_stored_backlog: whether the workers' queue holds more work for the replicas than they finish within the
            latency target. The concurrency limit keeps that out of the servers' own latency.
    """

    level: ServiceLevel
    served_rps: float
    lost_replicas: int
    in_servers: float
    at_gateways: int
    queue: QueueView | None
    in_workers_queue: int | None
    bottleneck: UsableReplicas | None
    usable: UsableReplicas | None
    gateway_overload: Reason | None
    queued_share: float
    has_server_backlog: bool
    are_servers_full: bool
    has_stored_backlog: bool

    @property
    def queued(self) -> int:
        """Return how many requests and jobs wait in Redis for the replicas; 0 if that is unknown."""
        return 0 if self.queue is None else max(self.queue.depth, 0)

    @property
    def is_work_waiting(self) -> bool:
        """Return whether a backlog waits for the replicas now, in the servers or in the workers' queue."""
        return self.are_servers_full or self.has_stored_backlog

    @property
    def is_behind(self) -> bool:
        """Return whether a backlog waits for the replicas, or the SLO is missed."""
        return self.is_work_waiting or self.level.slow is not None


def measure_load(view: ServiceView, *, are_workers_in_pods: bool = False) -> Load:
    """Return this tick's load."""
    level = callers_level(view)
    is_scaled = view.policy.spec.scaling is not None
    bottleneck = find_bottleneck(view, are_workers_in_pods=are_workers_in_pods) if is_scaled else None
    workers = known(view.service.queue)
    in_list = 0 if workers is None else workers.in_list
    for_replicas = workers.depth if workers is not None and bottleneck is None and published_limit(view) else in_list

    replicas = len(view.serving)
    served_rps = fsum(member.facts.served for member in view.serving)
    slo = view.policy.spec.slo
    served_within_target = slo.tokens.get(Signal.TTFT, slo.latency) * served_rps
    lengths = [queue_length(member) for member in view.serving]
    in_servers = fsum(lengths)
    queued_share = min((sum(length >= 1.0 for length in lengths) + for_replicas) / max(replicas, 1), 1.0)
    is_wait_long = level.slow is not None or in_servers > BATCHING_SLO_SHARE * served_within_target
    has_server_backlog = in_servers > replicas and is_wait_long
    return Load(
        level=level,
        served_rps=served_rps,
        lost_replicas=sum(map(_is_lost, view.fleet)),
        in_servers=in_servers,
        at_gateways=view.waiting_at_gateways,
        queue=_with_running_items(view, view.queue),
        in_workers_queue=None if workers is None else workers.depth,
        bottleneck=bottleneck,
        usable=None if in_list else most_usable_replicas(view),
        gateway_overload=overload_reason(view),
        queued_share=queued_share,
        has_server_backlog=has_server_backlog,
        are_servers_full=has_server_backlog and queued_share >= 0.5 and any(map(_is_working, view.serving)),
        has_stored_backlog=for_replicas > replicas and for_replicas > served_within_target > 0.0,
    )


def without_bottleneck_backlog(view: ServiceView, load: Load) -> Load:
    """Return the load without the part of the workers' queue that waits for something else than replicas."""
    workers = known(view.service.queue)
    if workers is None or load.bottleneck is None:
        return load
    queue = total_queue(replace(view.service, queue=Known(replace(workers, depth=workers.in_list))))
    return replace(load, queue=_with_running_items(view, queue), in_workers_queue=workers.in_list, usable=None)


def has_standing_queue(view: ServiceView, queue_since: float | None) -> bool:
    """Return whether work has been waiting for longer than a burst lasts, and for all the time that the rates cover."""
    return queue_since is not None and view.now - queue_since >= max(STANDING_SECONDS, settling_seconds(view))


def settling_seconds(view: ServiceView) -> float:
    """Return how long a change takes to show in full in the servers' rates."""
    return view.policy.spec.signals.window + view.service.store_lag_seconds


def queue_length(member: Member) -> float:
    """Return how many requests are known to wait in a server or in its socket."""
    reported = member.seen and member.seen.fresh_value(Signal.QUEUE)
    return reported or untimed_wait(member) * member.facts.served  # Little's law


def _is_lost(member: Member) -> bool:
    """Return whether a pod that has reported metrics is unready, and not being deleted."""
    return member.seen is not None and member.seen.ready is False and not member.ending and bool(member.memory.known)


def _with_running_items(view: ServiceView, queue: QueueView | None) -> QueueView | None:
    """Return the queue with the servers' count of running requests, if it includes a list, which has none."""
    if queue is None or not queue.in_list:
        return queue
    in_servers = round(fsum(member.facts.in_flight or 0.0 for member in view.serving))
    return replace(queue, in_flight=max(queue.in_flight, in_servers))


def _is_working(member: Member) -> bool:
    """Return whether a server finishes requests or generates tokens."""
    return bool(member.facts.served or (member.seen and member.seen.fresh_value(Signal.TOKENS)))
