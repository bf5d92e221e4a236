"""Name the waits before the servers beside their latency, which leaves those out."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from math import fsum

from trimtab_common.signals import ERRORS
from trimtab_controller.decide.instances import Member
from trimtab_controller.model.objective import Wait, WaitPlace
from trimtab_controller.model.plan import ServiceLevel
from trimtab_controller.model.snapshot import ServiceSnapshot, known


def name_waits(level: ServiceLevel, service: ServiceSnapshot, serving: Sequence[Member]) -> ServiceLevel:
    """Add the requests that wait in the queues and at the gateways to the first latency objective."""
    queue = known(service.queue)
    jobs = known(service.jobs)
    traffic = known(service.traffic)
    held = 0 if level.admission is None else level.admission.waiting
    waiting = {
        WaitPlace.QUEUE: 0 if queue is None else queue.depth,
        WaitPlace.JOBS: 0 if jobs is None else jobs.depth,
        WaitPlace.GATEWAYS: max(held, 0 if traffic is None else traffic.waiting),
    }
    if not any(waiting.values()) or not level.objectives or level.objectives[0].name == ERRORS:
        return level
    served_rps = fsum(member.facts.served for member in serving)
    waits = tuple(
        Wait(place, requests / served_rps if served_rps else None, requests)  # Little's law
        for place, requests in waiting.items()
        if requests > 0
    )
    first, *others = level.objectives
    return replace(level, objectives=(replace(first, waits=first.waits + waits), *others))
