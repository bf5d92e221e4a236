"""Jobs in Redis, which each gateway's real forwarder sends. The HTTP interface and lease renewal are left out."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Any, cast

from lab.clock.loop import LoopClock
from lab.models.servers.calls import Call
from lab.simulations.gateway.clients import Record
from lab.simulations.gateway.gateway import Gateway
from trimtab.queue import AsyncRequestQueue, Job, Request, protocol
from trimtab_common.settings import Settings, Url
from trimtab_gateway.jobs.formats import StoredRequest, StoredResponse
from trimtab_gateway.jobs.gateway import Reply
from trimtab_gateway.jobs.loops import repeat
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.running.forwarder import Forwarder
from trimtab_gateway.jobs.services import Services
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.request.headers import JOB_HEADER
from trimtab_gateway.services.jobs import describe_services

LEASE_SECONDS = 1e6
QUEUED_JOBS = 100
"""The length of an endless backlog, which is refilled when half of that has been sent."""


class StoredBacklog:
    """One queue with a forwarder for each gateway. `records` has the jobs that have succeeded."""

    def __init__(self, gateways: Sequence[Gateway], redis_url: str) -> None:
        self._clock = LoopClock()
        self._gateways = gateways
        self._policy = gateways[0].service.policy
        self._options = JobOptions(settings=Settings(redis_url=Url(redis_url)), home=self._policy, is_standalone=True)
        self._storage = _Storage(self._options)
        self._submitted: dict[str, tuple[Call, float]] = {}
        self._unsent: set[str] = set()
        self._open_calls: dict[asyncio.Task[Any], None] = {}
        self._progress = asyncio.Event()
        self.records: list[Record] = []

    @property
    def served(self) -> int:
        """The number of jobs that have succeeded."""
        return len(self.records)

    async def run(self, draw_job: Callable[[], Call]) -> None:
        """Keep the queue filled until cancelled."""
        async with self._forwarding():
            while True:
                await self._submit(draw_job() for _ in range(QUEUED_JOBS - len(self._unsent)))
                await self._wait_until(lambda: len(self._unsent) <= QUEUED_JOBS // 2)

    async def complete(self, calls: Sequence[Call]) -> None:
        """Submit these jobs at once, and wait until all have succeeded."""
        await self._submit(calls)
        async with self._forwarding():
            await self._wait_until(lambda: self.served >= len(calls))

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            self._progress.clear()
            await self._progress.wait()

    async def _submit(self, calls: Iterable[Call]) -> None:
        requests = []
        for call in calls:
            job_id = f"job_{len(self._submitted):08}"
            self._submitted[job_id] = call, self._clock.monotonic()
            self._unsent.add(job_id)
            headers = {"content-type": "application/json", **dict(call.headers)}
            stored = StoredRequest(call.path, headers, call.encode().encode())
            requests.append(Request(stored.pack(), job_id, lane=self._storage.lane_of(stored)))
        await self._storage.jobs(self._policy).enqueue_many(requests)

    @asynccontextmanager
    async def _forwarding(self) -> AsyncIterator[None]:
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(self._forward(gateway)) for gateway in self._gateways]
                yield
                for task in tasks:
                    task.cancel()
        finally:
            for task in self._open_calls:  # the end of a real jobs process closes their connections
                task.cancel()
            await self._storage.jobs(self._policy).close()
            await self._storage.redis.aclose()

    async def _forward(self, gateway: Gateway) -> None:
        link = _Link(gateway, partial(self._send, gateway))
        forwarder = Forwarder(self._policy, self._storage, cast("Any", link), self._options, self._clock)
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(repeat("read the services", link.refresh))
                tasks.create_task(repeat("take jobs", forwarder.take))
        finally:
            for task in sorted(forwarder._tasks, key=lambda each: int(each.get_name().removeprefix("Task-"))):  # noqa: SLF001 - no public view
                task.cancel()  # in the order of their creation, so that the run is repeatable
            await asyncio.sleep(1)  # for the results that are on their way to Redis

    async def _send(
        self, gateway: Gateway, _policy: str, _request: StoredRequest, job_id: str, failed_on: str, _service: str
    ) -> Reply:
        call, submitted_at = self._submitted[job_id]
        self._unsent.discard(job_id)
        if task := asyncio.current_task():
            self._open_calls[task] = None
            task.add_done_callback(self._open_calls.pop)
        headers = (*call.headers, (JOB_HEADER, f"run {failed_on}".strip()))
        reply = await gateway.envoy.send(replace(call, headers=headers))
        if reply.status == 200:
            seconds = self._clock.monotonic() - submitted_at
            self.records.append(Record(call, reply, seconds, seconds))
        self._progress.set()
        response = StoredResponse(reply.status, {}, json.dumps(reply.document or {}).encode())
        return Reply(response, is_from_server=not reply.cause, was_reset=reply.cause == "reset", server=reply.server)


class _Link:
    """Stands in for the HTTP clients by which the jobs process reaches the picker and Envoy."""

    def __init__(self, gateway: Gateway, send: Callable[..., object]) -> None:
        self._directory = gateway.picker.directory
        self.services = Services(is_standalone=True)
        self.send = send

    async def refresh(self) -> bool:
        self.services.update(next(describe_services(self._directory)))
        return False


class _Storage(Storage):
    def open_queue(self, policy: str, name: str, **settings: Any) -> AsyncRequestQueue:
        keeper = self._topology.client(policy)
        return _ThreadlessQueue(
            policy, self.client(policy), keeper=keeper, name=name, lease_seconds=LEASE_SECONDS, **settings
        )


class _ThreadlessQueue(AsyncRequestQueue):
    """Runs the real scripts, without the threads that renew leases and wait for new jobs."""

    async def _step(
        self, settlements: Sequence[protocol.Settlement], take: int, lane_arguments: Sequence[bytes]
    ) -> tuple[float, list[Job], tuple[str, ...]]:
        arguments = [*self.protocol.next(take, settlements), *lane_arguments]
        reply = await self._run_script(protocol.script("next"), arguments)
        return 0.0, protocol.parse_jobs(reply), protocol.lost_ids(reply, settlements)

    async def idle(self, seconds: float) -> bool:
        await asyncio.sleep(seconds)
        return True
