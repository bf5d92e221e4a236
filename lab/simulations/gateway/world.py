"""Everything in a scene but the load balancer. It runs in virtual and in real time."""

import asyncio
import math
from collections import Counter
from dataclasses import replace
from random import Random
from statistics import fmean

from lab.models.servers.calls import Balancer, Call
from lab.models.servers.plain import build_servers
from lab.simulations.gateway.backlog import Backlog
from lab.simulations.gateway.clients import Clients, ClientSpec, Record
from lab.simulations.gateway.events import LONG_REQUEST_SECONDS, Events
from lab.simulations.gateway.generator import add_transfers, draw_calls
from lab.simulations.gateway.invariants import Invariants
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.verdict import Outcome

DEFAULT_PATIENCE = 60
"""When a patient client gives up, in the longest requests, and at least in seconds."""
JOB_TEMPLATES = 50
"""A job is a copy of one of this many recent requests, so that the jobs change with the traffic."""


class World:
    """A scene's servers, clients, events and invariants, for one run."""

    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.calls = draw_calls(scene)
        self.servers = build_servers(scene.server_spec, scene.speeds)
        self.invariants = Invariants(scene, self.servers)
        self.records: list[Record] = []
        self._events = Events(scene, self.servers, self.calls[-1].at_seconds)
        self._random = Random(0)
        self._served = 0

    async def play(self, balancer: Balancer, backlog: Backlog | None = None) -> Outcome:
        """Send the scene's traffic. If it has jobs, the backlog runs until the last request arrives."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        clients = Clients(balancer, self._describe_clients())
        clients.on_call = self._events.apply_before
        self.records = clients.records
        async with asyncio.TaskGroup() as tasks:
            if backlog and self.scene.has_jobs:
                jobs = tasks.create_task(backlog.run(self._draw_job))
                self._count_backlog(1)
                clients.on_last_arrival = lambda: self._stop_jobs(jobs, backlog)
            await clients.play(add_transfers(self.scene, self.calls))
        return self._summarize(loop.time() - started_at)

    def _describe_clients(self) -> ClientSpec:
        scene = self.scene
        default_seconds = DEFAULT_PATIENCE * max(scene.longest_seconds, 1)
        if scene.has_departures:
            default_seconds += LONG_REQUEST_SECONDS
        return ClientSpec(
            patience_seconds=scene.patience * scene.longest_seconds or default_seconds,
            retries=scene.retries,
            workers=math.ceil(scene.workers_per_slot * scene.servers * scene.slots),
            usual_seconds=scene.work_seconds,
            has_polls=scene.has_polls,
        )

    def _draw_job(self) -> Call:
        first = max(len(self.records) - JOB_TEMPLATES, 0)
        call = self._random.choice(self.calls[first : first + JOB_TEMPLATES])
        return replace(call, stream=False) if call.stream else call

    def _count_backlog(self, change: int) -> None:
        """Count the backlog as a waiting request, because jobs that stop never reach the load balancer's queue."""
        if self.scene.has_departures:
            self.invariants.count_held(change)

    def _stop_jobs(self, jobs: asyncio.Task[None], backlog: Backlog) -> None:
        jobs.cancel()
        self._count_backlog(-1)
        self._served = backlog.served + sum(record.reply.status == 200 for record in self.records)

    def _summarize(self, run_seconds: float) -> Outcome:
        valid = [record for record in self.records if record.call.status == 200]
        successes = [record for record in valid if record.reply.status == 200]
        errors = Counter(
            f"{each.reply.status} {each.reply.cause}".strip() for each in valid if each.reply.status != 200
        )
        slo_seconds = self.scene.slo_seconds or math.inf
        errors.update("late" for record in successes if record.first_token_seconds > slo_seconds)
        latencies = sorted(record.seconds for record in successes) or [0.0]
        return Outcome(
            valid=len(valid),
            lost=errors.total(),
            errors=dict(errors),
            mean_seconds=round(fmean(latencies), 4),
            p99_seconds=round(latencies[int(0.99 * (len(latencies) - 1))], 4),
            served=self._served,
            run_seconds=round(run_seconds, 1),
            received=[server.received for server in self.servers],
            violations=self.invariants.violations(),
        )
