"""Let the real census complete a simulated reading, from the heartbeats and registrations of the simulated workers."""

from collections.abc import Sequence
from dataclasses import replace

from lab.simulations.scaling.backlog.workers import Worker, WorkerFleet
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.snapshot import Instance
from trimtab_controller.model.worker_reports import Heartbeat, WorkerReports
from trimtab_controller.observe.backlog.census import WorkerCensus


class SimulatedCensus:
    """The census of one simulated fleet."""

    def __init__(self) -> None:
        self._census = WorkerCensus()
        self._started: dict[str, int] = {}

    def complete(self, view: BacklogView, instances: Sequence[Instance], fleet: WorkerFleet) -> BacklogView:
        """Return the reading as the observer would."""
        if view.oldest_wait_seconds is not None and view.flow is not None:
            view = replace(view, max_wait_seconds=view.oldest_wait_seconds + view.flow.seconds * bool(view.waiting))
        return self._census.complete(view, instances, self._report(fleet), fleet.now)

    def _report(self, fleet: WorkerFleet) -> WorkerReports:
        consumers = [worker for worker in fleet.workers if worker.consumes_at <= fleet.now]
        match fleet.scene.broker:
            case "celery":
                return WorkerReports(heartbeats=self._send_heartbeats(consumers, fleet))
            case "rq":
                return WorkerReports(consumers=len(consumers) + len(fleet.stopping))
            case _:
                return WorkerReports()

    def _send_heartbeats(self, consumers: Sequence[Worker], fleet: WorkerFleet) -> dict[str, Heartbeat]:
        """Return Celery's heartbeats. A solo pool reports only between tasks, and none as running."""
        now = fleet.now
        before = self._started
        self._started = {worker.name: worker.count_started(now) for worker in consumers}
        heartbeats = {}
        for worker in consumers:
            running = worker.count_running(now)
            started = self._started[worker.name]
            if fleet.scene.threads > 1:
                heartbeats[worker.name] = Heartbeat(running, started, now)
            elif not running or started != before.get(worker.name):
                heartbeats[worker.name] = Heartbeat(0, started - running, now)
        return heartbeats
