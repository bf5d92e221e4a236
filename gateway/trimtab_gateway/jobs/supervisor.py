"""The picker's side of jobs: runs the jobs process and any private Redis, and reads the queues for the dashboard."""

from __future__ import annotations

import asyncio
import os
import pickle
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import IO, cast

from redis import RedisError

from trimtab.queue import Inspection
from trimtab_common.errors import TrimtabError
from trimtab_common.settings import Url
from trimtab_gateway.child_process import POLL_SECONDS, SupervisedChild, describe_exit, start_child
from trimtab_gateway.envoy_config.job_routes import API_SOCKET, ENVOY_SOCKET, JobRoutes
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.private_redis import PrivateRedis
from trimtab_gateway.jobs.storage import Storage
from trimtab_gateway.tasks import BackgroundTasks

SERVICES_PATH = "/trimtab/api/jobs"
START_SECONDS = 300.0
"""Time for each process to start, which is long only while Redis loads a large file."""
STOP_SECONDS = 10.0
"""Time for the private Redis to shut down before it is killed, which loses nothing because it syncs each write."""


class JobSupervisor:
    """Runs the processes behind `--jobs`.

    Attributes:
        options: the command completes these before `running`.
        private_redis: the Redis to run, if the settings name none.
    """

    def __init__(self, options: JobOptions, routes: JobRoutes) -> None:
        self.options = options
        self.private_redis: PrivateRedis | None = None
        self._routes = routes
        self._storage: Storage | None = None
        self._process: SupervisedChild | None = None
        self._list_policies: Callable[[], Iterable[str]] = tuple

    async def inspect(self) -> dict[str, Inspection]:
        """Return a snapshot of each queue, by its policy. May raise `QueueError`."""
        if self._storage is None:
            return {}
        policies = [self.options.home] if self.options.has_one_queue else list(self._list_policies())
        return {policy: await self._storage.jobs(policy).inspect() for policy in policies}

    @asynccontextmanager
    async def running(
        self, tasks: BackgroundTasks, status_url: str, list_policies: Callable[[], Iterable[str]]
    ) -> AsyncIterator[None]:
        """Run the processes during the block, once Envoy's configuration is written.

        Args:
            status_url: where the picker serves its dashboard.
            list_policies: returns the policies that accept jobs.

        Raises:
            TrimtabError: a process does not start.
        """
        folder = self._routes.socket_folder or Path()
        self._list_policies = list_policies
        self.options = replace(
            self.options,
            api_socket=str(folder / API_SOCKET),
            envoy_socket=str(folder / ENVOY_SOCKET),
            services_url=status_url + SERVICES_PATH,
        )
        if self.private_redis:
            url = Url(self.private_redis.prepare_socket(folder))
            self.options = replace(self.options, settings=replace(self.options.settings, redis_url=url))
            self.options = replace(self.options, state_dir=str(self.private_redis.folder))
        self._storage = Storage(self.options)
        async with AsyncExitStack() as stack:
            if self.private_redis:
                redis = SupervisedChild("the private Redis", self.private_redis.start)
                stack.push_async_callback(_stop, redis)
                await _wait_until_ready(redis, self._is_redis_ready, self.private_redis.read_last_message)
                tasks.start(redis.supervise)
            Path(self.options.api_socket).unlink(missing_ok=True)  # noqa: ASYNC240 - a local folder
            self._process = SupervisedChild("the jobs process", self._start_process)
            stack.callback(self._process.kill)
            await _wait_until_ready(self._process, self._is_process_ready, lambda: "see the lines above")
            stack.callback(tasks.start(self._process.supervise).cancel)
            yield

    async def drain(self) -> None:
        """Take no more jobs, and return when the running ones have been stored."""
        if self._process is not None:
            await self._process.stop()

    def _start_process(self) -> subprocess.Popen[bytes]:
        """Start the jobs process. Its options include secrets, so they go through a pipe."""
        command = [sys.executable, "-P", "-m", "trimtab_gateway.jobs.process"]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        process = start_child(command, stdin=subprocess.PIPE, env=environment, bufsize=0)
        pipe = cast("IO[bytes]", process.stdin)
        with suppress(BrokenPipeError):  # the caller reports that the process has ended
            pipe.write(pickle.dumps(self.options))
        return process

    async def _is_redis_ready(self) -> bool:
        """Return whether Redis has loaded its data."""
        with suppress(RedisError):
            return self._storage is not None and await self._storage.redis.exists("ready") >= 0
        return False

    async def _is_process_ready(self) -> bool:
        """Return whether the jobs process listens."""
        return Path(self.options.api_socket).exists()  # noqa: ASYNC240 - a local folder


async def _wait_until_ready(
    child: SupervisedChild, is_ready: Callable[[], Awaitable[bool]], explain: Callable[[], str]
) -> None:
    """Return once a process is ready. Raise `TrimtabError` if it ends, or takes too long."""
    with suppress(TimeoutError):
        async with asyncio.timeout(START_SECONDS):
            while not await is_ready():
                if (code := child.process.poll()) is not None:
                    raise TrimtabError(f"{child.name} {describe_exit(code)} at its start: {explain()}")
                await asyncio.sleep(POLL_SECONDS)
            return
    raise TrimtabError(f"{child.name} was not ready within {START_SECONDS:g} s: {explain()}")


async def _stop(child: SupervisedChild) -> None:
    """End a process, by force if it takes too long."""
    with suppress(TimeoutError):
        async with asyncio.timeout(STOP_SECONDS):
            await child.stop()
    child.kill()
