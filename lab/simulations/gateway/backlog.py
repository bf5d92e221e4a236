"""An endless backlog of jobs, with a model of the forwarder."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple, Protocol

from lab.models.servers.calls import Balancer, Call
from lab.simulations.gateway.clients import RETRY_PAUSE_SECONDS, Record
from lab.simulations.gateway.scenes import Scene
from trimtab_gateway.request.headers import JOB_HEADER

WORKERS_PER_SLOT = 4


class BacklogSpec(NamedTuple):
    """How many jobs can be open, and a worker's pauses without a slot, after a job, and after a server's fault."""

    workers: int = 128
    poll_seconds: float = 0.2
    turnaround_seconds: float = 0.008
    backoff_seconds: float = 0.008


def describe_backlog(scene: Scene) -> BacklogSpec:
    """Scale the forwarder to a scene."""
    return BacklogSpec(
        workers=WORKERS_PER_SLOT * scene.servers * scene.slots,
        poll_seconds=scene.longest_seconds,
        turnaround_seconds=0.002,
        backoff_seconds=max(RETRY_PAUSE_SECONDS, scene.work_seconds / 2),
    )


class Backlog(Protocol):
    """Jobs beside a scene's requests."""

    @property
    def served(self) -> int:
        """The number of jobs that have succeeded."""

    async def run(self, draw_job: Callable[[], Call]) -> None:
        """Keep the servers supplied with jobs until cancelled."""


class ModelledBacklog:
    """Keeps as many jobs open as `count_slots` returns. `records` has every attempt."""

    def __init__(self, balancer: Balancer, count_slots: Callable[[], int], spec: BacklogSpec) -> None:
        self._now = asyncio.get_running_loop().time
        self._balancer = balancer
        self._count_slots = count_slots
        self._spec = spec
        self._workers = 0
        self._is_stopped = False
        self.records: list[Record] = []
        self.served = 0

    async def run(self, draw_job: Callable[[], Call]) -> None:
        """Send jobs until cancelled or stopped."""
        async with asyncio.TaskGroup() as tasks:
            while not self._is_stopped:
                for _ in range(min(self._count_slots(), self._spec.workers) - self._workers):
                    self._workers += 1
                    tasks.create_task(self._run_worker(draw_job))
                await asyncio.sleep(self._spec.poll_seconds)

    def stop(self) -> None:
        """Let the open jobs end, and start no more."""
        self._is_stopped = True

    async def _run_worker(self, draw_job: Callable[[], Call]) -> None:
        while not self._is_stopped and self._workers <= self._count_slots():
            job = replace(draw_job(), headers=((JOB_HEADER, "run"),))
            sent_at = self._now()
            reply = await self._balancer.send(job)
            seconds = self._now() - sent_at
            self.records.append(Record(job, reply, seconds, seconds))
            self.served += reply.status == 200
            pause_seconds = self._spec.turnaround_seconds if reply.status == job.status else self._spec.backoff_seconds
            await asyncio.sleep(pause_seconds)
        self._workers -= 1
