"""Match a broker's reports of its workers with a policy's pods."""

from collections.abc import Mapping, Sequence
from dataclasses import replace

from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.snapshot import Instance
from trimtab_controller.model.worker_reports import Heartbeat, WorkerReports
from trimtab_controller.observe.backlog.census.consumers import Consumers
from trimtab_controller.observe.backlog.census.unacknowledged import UnacknowledgedTasks


class WorkerCensus:
    """What is remembered of one policy's workers between readings."""

    def __init__(self) -> None:
        self._consumers = Consumers()
        self._unacknowledged = UnacknowledgedTasks()

    def complete(
        self, view: BacklogView, instances: Sequence[Instance], reports: WorkerReports, at: float
    ) -> BacklogView:
        """Return the reading at Unix time `at`, with the pods that consume and the tasks that they run."""
        heard = _by_instance(reports.heartbeats or {}, instances)
        consuming_since = self._consumers.follow(instances, heard, reports.consumers, at)
        view = replace(view, consuming_since=consuming_since)
        if reports.heartbeats is not None:
            view = _with_heartbeats(view, instances, heard)
        workers = [each.name for each in instances if _may_hold_tasks(each, consuming_since)]
        return self._unacknowledged.follow(view, workers, heard, reports.prefetched_since, at)


def _by_instance(heartbeats: Mapping[str, Heartbeat], instances: Sequence[Instance]) -> dict[str, Heartbeat]:
    """Add up each pod's workers. A worker is named `NAME@HOST`, and a pod's host is its name, perhaps with a domain."""
    names = {each.pod or each.name: each.name for each in instances}
    heard: dict[str, Heartbeat] = {}
    for worker, report in heartbeats.items():
        host = worker.rpartition("@")[2]
        if name := names.get(host) or names.get(host.partition(".")[0]):
            heard[name] = _add(heard[name], report) if name in heard else report
    return heard


def _add(one: Heartbeat, other: Heartbeat) -> Heartbeat:
    return Heartbeat(one.running + other.running, one.started + other.started, min(one.heard_at, other.heard_at))


def _with_heartbeats(view: BacklogView, instances: Sequence[Instance], heard: Mapping[str, Heartbeat]) -> BacklogView:
    """Add the running tasks that the pods have reported. A consumer that is silent may be running one."""
    ready = [each.name for each in instances if each.serving]
    reporting = sum(name in heard for name in ready)
    why_unknown = f"{reporting} of {len(ready)} ready pods have sent a Celery heartbeat"
    view = replace(view, hides_running_tasks=False, why_running_unknown=why_unknown if reporting < len(ready) else "")
    if not heard and view.consuming_since is None:
        return view
    consuming = ready if view.consuming_since is None else view.consuming_since
    busy = tuple(name for name in consuming if name not in heard or heard[name].running)
    running = sum(report.running for report in heard.values()) if heard else None
    return replace(view, running=running, busy_instances=busy)


def _may_hold_tasks(instance: Instance, consuming_since: Mapping[str, float] | None) -> bool:
    """Return whether a pod consumes, or may still finish its tasks."""
    if instance.terminating:
        return True
    return instance.ready is not False if consuming_since is None else instance.name in consuming_since
