"""Keep the replicas that open work needs, so that no scale-down cuts it."""

from __future__ import annotations

from math import ceil

from trimtab_controller.decide.replicas.measure.open_work import count_open_work
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.slots_state import SlotsState
from trimtab_controller.model.snapshot import known

DEFAULT_GRACE_SECONDS = 30.0
"""Kubernetes' default. A stopping pod finishes shorter requests by itself."""


def open_work_floor(view: ServiceView, state: SlotsState | None) -> Floor | None:
    """Return how many of the current replicas the open work needs. It never asks for a new one."""
    traffic = known(view.service.traffic)
    if state is None or traffic is None or view.scale is None:
        return None
    work = count_open_work(view, state)
    requests = work.running if work.is_blocked else work.running + work.waiting
    requests += min(work.in_servers, work.running)  # a server with a queue needs another to take its new arrivals
    replicas = 0 if state.slots is None else ceil(requests / state.slots)
    if traffic.longest_seconds > DEFAULT_GRACE_SECONDS:  # a request cannot move to a free slot of another pod
        replicas = max(replicas, sum(server.running > 0 for server in traffic.endpoints.values()))
    replicas = min(replicas, view.scale.spec_replicas)
    return Floor(replicas, Code.OpenWork(requests=requests, replicas=replicas)) if replicas else None
