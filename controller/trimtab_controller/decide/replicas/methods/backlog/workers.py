"""The workers of a backlog in one tick. A pod counts as ready once it consumes, as if it had a readiness probe."""

from collections.abc import Mapping
from dataclasses import replace
from math import sqrt
from typing import NamedTuple

from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.snapshot import known

WAIT_SHARE = 0.2
"""The part of the latency target that a backlog may take. Higher saves replicas, but leaves less for the task."""
DEADLINE_SHARE = 0.7
"""The part of the target by which the oldest task should start. Higher saves replicas, but leaves less for errors."""
DRAIN_STARTUP_SHARE = 0.5
"""A backlog gets at least this share of a startup time to drain. Less starts replicas that find it gone."""
MARGIN = 0.25
"""The spare replicas, as a multiple of the load's square root. It shrinks as the target allows longer waits."""
LOAD_SECONDS = 120.0
"""How long a ready pod may load its model, unless the broker shows it. Longer notices a saturated dependency later."""
MAX_UNPROVEN_SHARE = 0.2
"""A fleet is measured once at most this share may still load a model. With 0, one that keeps growing never is."""


class Workers(NamedTuple):
    """The fleet in one tick, and what is asked of it.

    Args:
        allowed_late_share: the share of the tasks that may miss the target.
        unproven: the ready replicas that may still load a model, if the broker does not show which consume.
        stopping: the removed replicas that may still run tasks.
    """

    now: float
    replicas: int
    ready: int
    target_seconds: float
    warm_up_seconds: float
    max_replicas: int
    allowed_late_share: float = 0.05
    unproven: int = 0
    stopping: int = 0

    @property
    def allowed_wait_seconds(self) -> float:
        """Return how long a task may wait before replicas are added."""
        return WAIT_SHARE * self.target_seconds

    @property
    def are_consuming(self) -> bool:
        """Return whether nearly all ready replicas are known to take tasks."""
        return self.unproven <= MAX_UNPROVEN_SHARE * self.ready

    def with_margin(self, busy_replicas: float, speed: float) -> float:
        """Return the replicas for a steady load. `speed` is a replica's tasks per second, or 0 if that is unknown."""
        task_seconds = 1.0 / speed if speed else 0.0
        wait_ratio = self.allowed_wait_seconds / max(self.warm_up_seconds, task_seconds, 1.0)
        return busy_replicas + MARGIN * sqrt(busy_replicas / (1.0 + wait_ratio))

    def drain_seconds(self, waited_seconds: float) -> float:
        """Return how long new replicas get for a backlog of this age, once they are ready."""
        in_time = DEADLINE_SHARE * self.target_seconds - waited_seconds - self.warm_up_seconds
        return max(in_time, self.allowed_wait_seconds, DRAIN_STARTUP_SHARE * self.warm_up_seconds)


def count_unproven(view: ServiceView) -> int:
    """Return the replicas that have only just become ready, unless the broker shows which consume."""
    backlog = known(view.service.backlog)
    if backlog is not None and backlog.consuming_since is not None:
        return 0
    ready_times = [member.seen.ready_at for member in view.serving if member.seen is not None]
    return sum(ready_at is not None and view.now - ready_at < LOAD_SECONDS for ready_at in ready_times)


def with_consumers_as_ready(view: ServiceView) -> ServiceView:
    """Return the view in which each pod has been ready since it consumes, if the broker shows that."""
    backlog = known(view.service.backlog)
    if backlog is None or backlog.consuming_since is None or view.ready is None:
        return view
    fleet = tuple(_as_consumer(member, backlog.consuming_since) for member in view.fleet)
    serving = tuple(member for member in fleet if member.seen is not None and member.seen.serving)
    return replace(view, fleet=fleet, serving=serving, ready=len(serving))


def _as_consumer(member: Member, consuming_since: Mapping[str, float]) -> Member:
    """Return a pod as it would be with a probe. One without a ready time has restarted, and keeps none."""
    pod = member.seen
    if pod is None or not pod.ready or pod.terminating:
        return member
    since = consuming_since.get(pod.name)
    if since is not None and pod.ready_at in {since, None}:
        return member
    return member._replace(seen=replace(pod, ready=since is not None, ready_at=since))
