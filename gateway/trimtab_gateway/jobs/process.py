"""The jobs process. It reads its options from standard input, and ends with the picker or on SIGTERM."""

import asyncio
import gc
import os
import pickle
import signal
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, cast

import uvloop
from aiohttp import web

from trimtab.errors import QueueFull
from trimtab_common.jobs.records import BATCH_PREFIX, UnknownFormat
from trimtab_common.logs import configure
from trimtab_common.open_files import raise_open_file_limit
from trimtab_gateway.jobs.api.availability import Availability
from trimtab_gateway.jobs.api.limits import ConnectionLimit
from trimtab_gateway.jobs.api.single import JobApi
from trimtab_gateway.jobs.batches.api import BatchApi
from trimtab_gateway.jobs.batches.contents import Contents
from trimtab_gateway.jobs.batches.runner import BatchRunner
from trimtab_gateway.jobs.batches.store import BatchStore
from trimtab_gateway.jobs.errors import ApiError, translate_errors
from trimtab_gateway.jobs.gateway import Gateway
from trimtab_gateway.jobs.loops import POLL_SECONDS, repeat
from trimtab_gateway.jobs.migration import WEBHOOK_HOMES, migrate
from trimtab_gateway.jobs.options import STANDBY_SIGNALS, JobOptions
from trimtab_gateway.jobs.running.forwarder import Forwarder
from trimtab_gateway.jobs.running.stop import finish_jobs
from trimtab_gateway.jobs.storage.index_upkeep import IndexUpkeep
from trimtab_gateway.jobs.storage.orphans import Orphans
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.jobs.storage.sweeper import SWEEP_SECONDS
from trimtab_gateway.jobs.webhooks.delivery import Webhooks

ENDINGS_PER_STEP = 200
"""Ended jobs that are read at once. More save round trips, and repeat more work after a crash."""
GC_THRESHOLD = 10_000
"""New objects between garbage collections. The default of 700 frees cycles sooner, at a sixth of a batch's CPU time."""
DOWNLOAD_SECONDS = 3600.0
"""How long a stop waits for downloads, as for other responses. aiohttp's default cuts them after two minutes."""
SAFE_HEADERS = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "sandbox; default-src 'none'",
    "X-Content-Type-Options": "nosniff",
}
"""Results and files are other people's content on the dashboard's origin, so a browser must not run them."""


class JobService:
    """The HTTP interface and its background tasks. An unexpected error ends the process, which is then restarted."""

    def __init__(self, options: JobOptions, stop: asyncio.Event) -> None:
        self._options = options
        self._stop = stop
        self._is_standby = options.is_standby
        self._availability = Availability(stop)
        self._storage = Storage(options)
        self._gateway = Gateway(options, self._storage)
        self._webhooks = Webhooks(options, self._storage)
        self._webhook_homes = {options.home}
        self._batch_store = BatchStore(self._storage, options.keep_seconds)
        contents = Contents(self._batch_store, self._storage)
        self._batches = BatchRunner(self._batch_store, contents, self._storage, self._gateway, self._webhooks)
        self._batch_api = BatchApi(options, self._batch_store, contents, self._gateway, self._webhooks)
        self._forwarders: dict[str, Forwarder] = {}
        self._orphans = Orphans(self._storage)
        self._upkeeps: dict[str, IndexUpkeep] = {}
        self._loops: set[asyncio.Task[None]] = set()
        self._group = asyncio.TaskGroup()

    async def run(self) -> None:
        """Serve until stopped, and then finish the jobs that are running."""
        runner, listener = await self._listen()
        async with self._group:
            if await self._availability.open(self._prepare):
                self._start_tasks()
            await self._stop.wait()
            self._storage.bodies.is_stopping = True
            for loop in self._loops:
                loop.cancel()
            await asyncio.gather(*self._loops, return_exceptions=True)  # a last step may still start a job
            await finish_jobs(self._forwarders.values())  # beside the open webhook calls
        listener.close()
        await _finish_responses(runner)
        await self._gateway.close()

    def set_standby(self, is_standby: bool) -> None:
        """Stop or resume starting jobs and batches. Those that are running go on."""
        self._is_standby = is_standby

    async def _unless_standby(self, step: Callable[[], Awaitable[bool]]) -> bool:
        """Take a step that starts work, unless another gateway does that."""
        return not self._is_standby and await step()

    def _start(self, purpose: str, step: Callable[[], Awaitable[bool]]) -> None:
        """Repeat a step until the process stops."""
        self._start_loop(repeat(purpose, step))

    def _start_loop(self, loop: Coroutine[Any, Any, None]) -> None:
        """Run a task that is cancelled when the process stops."""
        task = self._group.create_task(loop)
        self._loops.add(task)
        task.add_done_callback(self._loops.discard)

    async def _prepare(self) -> None:
        """Do what must precede the first call. It is repeated until Redis and the picker answer."""
        await migrate(self._storage, self._options)  # fails while Redis loads
        self._webhook_homes |= await self._storage.read_set(WEBHOOK_HOMES)
        await self._storage.bodies.open()
        await self._storage.durability.measure(self._options.home)
        await self._follow_services()

    def _start_tasks(self) -> None:
        """Start the tasks that belong to no queue."""
        self._start("read the services and their queues", self._follow_services)
        self._start("check the queues without a service", self._watch_orphans)
        self._start("advance the batches", partial(self._unless_standby, self._batches.advance_all))
        for home in self._webhook_homes:
            self._group.create_task(self._webhooks.deliver(home, self._stop))
        self._start("measure the storage", self._storage.bodies.watch_room)
        self._start("delete unused bodies", self._storage.bodies.collect_garbage)

    async def _listen(self) -> tuple[web.AppRunner, asyncio.Server]:
        """Start the HTTP server."""
        limit = ConnectionLimit()
        app = web.Application(middlewares=[limit.guard, translate_errors, self._availability.guard])
        app.on_response_prepare.append(_add_safe_headers)
        app.add_routes(self._batch_api.routes())
        app.add_routes(JobApi(self._options, self._storage, self._gateway, self._webhooks, self._stop).routes())
        runner = web.AppRunner(
            app,
            access_log=None,
            auto_decompress=False,
            max_line_size=65_536,
            max_field_size=65_536,
            shutdown_timeout=DOWNLOAD_SECONDS,
        )
        await runner.setup()
        accept = partial(limit.accept, cast("web.Server", runner.server))
        listener = await asyncio.get_running_loop().create_unix_server(accept, self._options.api_socket, backlog=4096)
        # Envoy may run as another user. The folder is private.
        Path(self._options.api_socket).chmod(0o666)  # noqa: ASYNC240 - a local folder
        return runner, listener

    async def _follow_services(self) -> bool:
        """Read the services, and start to serve each queue that has a service or unfinished work."""
        await self._gateway.refresh()
        for policy in self._gateway.queues.keys() - self._forwarders.keys():
            is_needed = self._gateway.has_service(policy) or policy in self._orphans.busy
            if is_needed and not self._stop.is_set():
                self._forwarders[policy] = Forwarder(
                    policy, self._storage, self._gateway, self._options, on_line_failure=self._batch_store.count_failure
                )
                self._start_loop(self._serve_queue(policy))
        return False

    async def _serve_queue(self, policy: str) -> None:
        """Run a queue's tasks until it is dormant, and then end its threads."""
        forwarder = self._forwarders[policy]
        steps: dict[str, Callable[[], Awaitable[bool]]] = {
            f"take the jobs of {policy} from Redis": partial(self._unless_standby, forwarder.take),
            f"read the ended jobs of {policy} from Redis": partial(self._pass_on_endings, policy),
            f"index the jobs of {policy}": self._upkeep(policy).step,
        }

        def is_needed() -> bool:
            return self._gateway.has_service(policy) or policy not in self._storage.dormant or forwarder.has_open_jobs

        while is_needed():  # the last step may have started a job
            stop = asyncio.Event()  # a cancellation could drop a job that Redis has just leased
            async with asyncio.TaskGroup() as tasks:
                for purpose, step in steps.items():
                    tasks.create_task(repeat(purpose, step, stop))
                while is_needed():  # noqa: ASYNC110 - three sources, of which two are polled themselves
                    await asyncio.sleep(POLL_SECONDS)
                stop.set()
        await self._storage.jobs(policy).close()
        del self._forwarders[policy]

    def _upkeep(self, policy: str) -> IndexUpkeep:
        """Return the upkeep of a queue's index."""
        if policy not in self._upkeeps:
            self._upkeeps[policy] = IndexUpkeep(self._storage, policy)
        return self._upkeeps[policy]

    async def _watch_orphans(self) -> bool:
        """Look for work in the queues without a service, and for expired jobs in one of them. Always return True."""
        await self._orphans.update(self._gateway.registry.orphans)
        if self._orphans.in_turn in self._storage.dormant:
            await self._upkeep(self._orphans.in_turn).spot_check()
        await asyncio.sleep(SWEEP_SECONDS)
        return True

    async def _pass_on_endings(self, policy: str) -> bool:
        """Pass ended jobs to the index, batches and webhooks, and return whether there may be more. It is repeatable.

        What a later release has stored, or what needs room in Redis, is left for later and does not hold up the rest.
        """
        ids = await self._storage.find_ended(policy, ENDINGS_PER_STEP)
        await self._storage.index(policy).refresh(each for each in ids if not each.startswith(BATCH_PREFIX))
        passed_on = []
        errors = []
        for group_id, job_ids in _group_by_batch(ids).items():
            try:
                if group_id.startswith(BATCH_PREFIX):
                    await self._batches.collect(policy, group_id, job_ids)
                else:
                    await self._webhooks.announce(policy, group_id)
            except (UnknownFormat, QueueFull, ApiError) as error:
                errors.append(error)
            else:
                passed_on += job_ids
        if passed_on:
            await self._storage.acknowledge(policy, passed_on)
        if errors:
            raise errors[0]
        return len(ids) == ENDINGS_PER_STEP


def _group_by_batch(job_ids: list[str]) -> dict[str, list[str]]:
    """Group the lines of a batch under its id. A single job is a group under its own id."""
    groups = defaultdict(list)
    for job_id in job_ids:
        group_id = job_id.rpartition(".")[0] if job_id.startswith(BATCH_PREFIX) else job_id
        groups[group_id].append(job_id)
    return groups


async def _finish_responses(runner: web.AppRunner) -> None:
    """Stop the HTTP server, and return when its responses have left this process."""
    connections = cast("web.Server", runner.server).connections
    transports = [connection.transport for connection in connections if connection.transport]
    await runner.cleanup()
    while any(transport.get_write_buffer_size() for transport in transports):  # noqa: ASYNC110 - there is no event
        await asyncio.sleep(POLL_SECONDS)


async def _add_safe_headers(_: web.Request, response: web.StreamResponse) -> None:
    """Add `SAFE_HEADERS` to a response."""
    response.headers.update(SAFE_HEADERS)


async def _serve(options: JobOptions) -> None:
    """Run until SIGTERM, or until the picker's end of standard input is closed."""
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    loop.add_reader(sys.stdin.fileno(), os._exit, 1)
    service = JobService(options, stop)
    for is_standby, number in STANDBY_SIGNALS.items():
        loop.add_signal_handler(number, service.set_standby, is_standby)
    await service.run()


def main() -> None:
    """Read the options from standard input, and run the jobs until the picker stops."""
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # meant for the picker, but `systemctl kill` sends it to all
    raise_open_file_limit()
    given: JobOptions = pickle.load(sys.stdin.buffer)  # noqa: S301 - from the picker, over a private pipe
    configure(given.settings.log_format, given.settings.log_level, sys.stderr)
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
    uvloop.run(_serve(given))
