"""Count the requests, jobs and tasks that run or wait now."""

from typing import NamedTuple

from trimtab_controller.decide.replicas.measure.slot_speed import units_per_replica
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.slots_state import SlotsState
from trimtab_controller.model.snapshot import known


class OpenWork(NamedTuple):
    """The open requests, jobs and tasks. If the slots are unknown, `running` and `free_slots` count replicas.

    Args:
        waiting: the work in the gateways and in Redis, which a new replica can take.
        in_servers: the work on the servers beyond `running`, which cannot move.
    """

    running: float
    waiting: float
    free_slots: float
    in_servers: float = 0.0
    busy_replicas: int = 0

    @property
    def is_blocked(self) -> bool:
        """Whether work waits although most slots are free, as in a paused queue or under a concurrency limit."""
        return self.waiting > self.free_slots > self.running


def count_open_work(view: ServiceView, state: SlotsState) -> OpenWork:
    """Split the open work into what runs and what waits."""
    traffic = known(view.service.traffic)
    units = units_per_replica(state)
    slots = units * state.reading.replicas
    if traffic is None:
        return OpenWork(0.0, 0.0, slots)
    workers = known(view.service.queue)
    direct = 0 if workers is None else max(workers.in_flight - traffic.open_leased, 0)
    ended_tasks = sum(server.ended_tasks for server in traffic.endpoints.values())
    sent = traffic.running - traffic.open_sockets - ended_tasks + direct
    loads = [server.running - server.sockets - server.ended_tasks for server in traffic.endpoints.values()]
    running = min(sent - sum(max(load - units, 0) for load in loads), slots)
    waiting = traffic.waiting + state.reading.queued
    return OpenWork(running, waiting, slots - running, sent - running, sum(load > 0 for load in loads))


def why_sockets_add_no_replicas(view: ServiceView) -> Reason | None:
    """Return a reason if WebSockets outnumber the replicas, and would be load if the slots were stated."""
    traffic = known(view.service.traffic)
    return Code.SlotsNotKnown() if traffic is not None and traffic.open_sockets > len(view.serving) else None
