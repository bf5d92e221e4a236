"""An endless backlog of jobs, with a model of the forwarder."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from lab.simulator.calls import Balancer, Call
from lab.simulator.clients import RETRY_PAUSE_SECONDS
from lab.simulator.scenes import Scene
from trimtab_gateway.request.headers import JOB_HEADER

WORKERS_PER_SLOT = 4
TURNAROUND_SECONDS = 0.002


class Backlog(Protocol):
    """Jobs beside a scene's requests. `served` counts those that have succeeded."""

    served: int

    async def run(self, draw_job: Callable[[], Call]) -> None:
        """Keep the servers supplied with jobs until cancelled."""


class ModelledBacklog:
    """Keeps as many jobs open as `count_slots` returns."""

    def __init__(self, scene: Scene, balancer: Balancer, count_slots: Callable[[], int]) -> None:
        self._scene = scene
        self._balancer = balancer
        self._count_slots = count_slots
        self.served = 0

    async def run(self, draw_job: Callable[[], Call]) -> None:
        """Send jobs until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for number in range(WORKERS_PER_SLOT * self._scene.servers * self._scene.slots):
                tasks.create_task(self._run_worker(number, draw_job))

    async def _run_worker(self, number: int, draw_job: Callable[[], Call]) -> None:
        backoff_seconds = max(RETRY_PAUSE_SECONDS, self._scene.work_seconds / 2)
        while True:
            pause_seconds = self._scene.longest_seconds
            if number < self._count_slots():
                job = replace(draw_job(), headers=((JOB_HEADER, "run"),))
                reply = await self._balancer.send(job)
                self.served += reply.status == 200
                pause_seconds = TURNAROUND_SECONDS if reply.status == job.status else backoff_seconds
            await asyncio.sleep(pause_seconds)
