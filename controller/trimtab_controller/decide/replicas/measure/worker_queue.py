"""Find out what the requests in the workers' queue wait for: replicas, or something that replicas cannot change."""

from dataclasses import replace
from math import ceil, floor
from typing import NamedTuple

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import QueueView, known

REACHED_LIMIT_SHARE = 0.9
"""The limit is reached once this share of it is in flight. Higher takes a slot that changes hands for a free one."""


class UsableReplicas(NamedTuple):
    """How many replicas the workers' queue can keep busy, and why it cannot use more."""

    replicas: int
    reason: Reason


def find_bottleneck(view: ServiceView, *, are_workers_in_pods: bool = False) -> UsableReplicas | None:
    """Return why requests wait for something else than replicas, and the replicas for those that run; else None.

    That is `concurrency.max`, a pause, or a lack of workers.
    """
    queue = limited_queue(view)
    limit = published_limit(view)
    if queue is None or queue.depth <= 0 or not limit:
        return None
    in_flight = count_running(view)
    if is_below_limit(view) and not (are_workers_in_pods and is_every_replica_busy(view)):
        # With fewer replicas, the workers would reach the limit, and the backlog would look like demand again.
        replicas = floor(in_flight / (REACHED_LIMIT_SHARE * _slots_per_replica(view, limit))) + 1
        return UsableReplicas(replicas, Code.WorkersBelowLimit(waiting=queue.depth, in_flight=in_flight, limit=limit))
    usable = most_usable_replicas(view)
    return usable if usable is not None and len(view.serving) >= usable.replicas else None


def is_below_limit(view: ServiceView) -> bool:
    """Return whether the workers run fewer requests than the published limit allows."""
    return count_running(view) < REACHED_LIMIT_SHARE * (published_limit(view) or 0)


def is_every_replica_busy(view: ServiceView) -> bool:
    """Return whether enough requests run for each replica to have one, as with a worker in each pod."""
    return count_running(view) >= REACHED_LIMIT_SHARE * len(view.serving)


def report_bottleneck(view: ServiceView, bottleneck: UsableReplicas | None) -> Reason | None:
    """Return the bottleneck's reason if more requests wait than run. A few may just be about to start."""
    queue = limited_queue(view)
    return bottleneck.reason if bottleneck is not None and queue is not None and queue.depth > queue.in_flight else None


def most_usable_replicas(view: ServiceView) -> UsableReplicas | None:
    """Return how many replicas the waiting requests can fill within `concurrency.max`; None if none waits."""
    rules = view.policy.spec.concurrency
    queue = limited_queue(view)
    limit = published_limit(view)
    if rules is None or queue is None or queue.depth <= 0 or not limit:
        return None
    replicas = ceil(rules.max / _slots_per_replica(view, limit))
    return UsableReplicas(replicas, Code.QueueAtMaximum(waiting=queue.depth, max=rules.max, replicas=replicas))


def published_limit(view: ServiceView) -> int | None:
    """Return the published limit of the serving replicas; None if there is none, or if no replica serves."""
    if view.policy.spec.concurrency is None or view.published is None or not view.serving:
        return None
    return view.published.limit


def limited_queue(view: ServiceView) -> QueueView | None:
    """Return the workers' queue without the items of a plain list, which no limit binds."""
    queue = known(view.service.queue)
    return queue and replace(queue, depth=queue.depth - queue.in_list)


def _slots_per_replica(view: ServiceView, limit: int) -> float:
    """Return by how much a further replica would raise the limit, apart from `concurrency.max`."""
    rules = view.policy.spec.concurrency
    return rules.perInstance if rules is not None and limit >= rules.max else limit / len(view.serving)


def count_running(view: ServiceView) -> int:
    """Return the requests that count against the limit: those of the workers, and those of the gateways."""
    queue = view.queue or known(view.service.queue)
    admitted = 0 if view.admission is None else view.admission.level.in_flight
    return admitted + (0 if queue is None else queue.in_flight)
