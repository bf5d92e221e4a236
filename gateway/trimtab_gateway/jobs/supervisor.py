"""The picker's side of jobs: runs the jobs process and any private Redis, and reads the queues for the dashboard."""

import asyncio
import logging
import os
import pickle
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import IO, Any, cast

from trimtab_common.settings import Url
from trimtab_gateway.envoy.shutdown import DRAIN_SECONDS
from trimtab_gateway.envoy_config.job_routes import API_SOCKET, ENVOY_SOCKET, JobRoutes
from trimtab_gateway.jobs.monitor import JobMonitor
from trimtab_gateway.jobs.options import STANDBY_SIGNALS, JobOptions
from trimtab_gateway.jobs.storage.private_redis import PrivateRedis
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.runtime.child_process import POLL_SECONDS, Child, SupervisedChild, start_child
from trimtab_gateway.runtime.tasks import BackgroundTasks

SERVICES_PATH = "/trimtab/api/jobs"
START_SECONDS = 30.0
"""How long the start waits for the jobs process to listen, which takes about a second whatever is stored."""
QUIET_DRAIN_SECONDS = 1.0
"""A drain that takes longer is logged. An idle jobs process ends sooner."""
STOP_SECONDS = 10.0
"""Time for the private Redis to shut down before it is killed, which loses nothing because it syncs each write."""

log = logging.getLogger("gateway")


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
        self._monitor: JobMonitor | None = None
        self._process: SupervisedChild | None = None
        self._list_policies: Callable[[], Iterable[str]] = tuple
        self._redis: SupervisedChild | None = None
        self._redis_tasks: list[asyncio.Task[None]] = []

    @property
    def is_listening(self) -> bool:
        """Whether the jobs process has started."""
        return Path(self.options.api_socket).is_socket()

    async def inspect(self, tenant: str | None = None) -> dict[str, Any]:
        """Describe the queues, batches, failures and storage as JSON, for one tenant or all. May raise `QueueError`."""
        return await self._monitor.read(self._list_policies(), tenant) if self._monitor else {}

    @asynccontextmanager
    async def running(
        self, tasks: BackgroundTasks, status_url: str, list_policies: Callable[[], Iterable[str]]
    ) -> AsyncIterator[None]:
        """Run the processes during the block, once Envoy's configuration is written.

        The block starts when the job routes answer. It neither waits for the storage, nor ends if that fails.

        Args:
            status_url: where the picker serves its dashboard.
            list_policies: returns the policies that accept jobs.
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
            url = Url(self.private_redis.prepare_socket(folder.parent))
            self.options = replace(self.options, settings=replace(self.options.settings, redis_url=url))
            self.options = replace(self.options, state_dir=str(self.private_redis.folder))
        self._monitor = JobMonitor(self.options, Storage(self.options))
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self._stop_redis)
            if self.private_redis and not self.private_redis.is_borrowed:
                self._supervise_redis(self.private_redis, tasks)
            Path(self.options.api_socket).unlink(missing_ok=True)  # noqa: ASYNC240 - a local folder
            self._process = SupervisedChild("the jobs process", self._start_process)
            stack.callback(self._process.kill)
            stack.callback(tasks.start(self._process.supervise).cancel)
            await _wait_until_listening(self._process.process, Path(self.options.api_socket))
            yield

    async def take_over(self, redis_descriptors: list[int], tasks: BackgroundTasks) -> None:
        """Start running jobs in a predecessor's place, and adopt its Redis if that is shared."""
        if self.private_redis and self.private_redis.is_borrowed:
            adopted = await self.private_redis.adopt(redis_descriptors)
            self._supervise_redis(self.private_redis, tasks, adopted)
        self.set_standby(False)

    def disown_redis(self) -> None:
        """Leave the private Redis to the successor that has adopted it."""
        for task in self._redis_tasks:
            task.cancel()
        self._redis = None
        if self.private_redis:
            self.private_redis.disown()

    def set_standby(self, is_standby: bool) -> None:
        """Stop or resume starting jobs. Submissions are accepted in both states."""
        self.options = replace(self.options, is_standby=is_standby)
        if self._process:
            self._process.process.send_signal(STANDBY_SIGNALS[is_standby])

    def _supervise_redis(self, redis: PrivateRedis, tasks: BackgroundTasks, adopted: Child | None = None) -> None:
        """Keep the private Redis running."""
        self._redis = SupervisedChild("the private Redis", redis.start, redis.explain_exit, adopted)
        self._redis_tasks = [tasks.start(redis.keep_reserve), tasks.start(self._redis.supervise)]

    async def _stop_redis(self) -> None:
        """End the private Redis, if this gateway runs it."""
        for task in self._redis_tasks:
            task.cancel()
        if self._redis and self.private_redis:
            await _stop(self._redis)
            self.private_redis.remove_socket_folder()

    async def drain(self) -> None:
        """Take no more jobs, and return when the running ones have been stored, or Redis has stayed away."""
        if self._process is None:
            return
        message = "waiting for responses to running jobs, and serving until then; send the signal again to stop now"
        notice = asyncio.get_running_loop().call_later(QUIET_DRAIN_SECONDS, log.info, message)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(DRAIN_SECONDS):
                    await self._process.stop()
        finally:
            notice.cancel()

    def _start_process(self) -> subprocess.Popen[bytes]:
        """Start the jobs process. Its options include secrets, so they go through a pipe."""
        command = [sys.executable, "-P", "-m", "trimtab_gateway.jobs"]
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
        process = start_child(command, stdin=subprocess.PIPE, env=environment, bufsize=0)
        pipe = cast("IO[bytes]", process.stdin)
        with suppress(BrokenPipeError):  # the caller reports that the process has ended
            pipe.write(pickle.dumps(self.options))
        return process


async def _wait_until_listening(process: Child, socket: Path) -> None:
    """Return once the jobs process listens, has ended, or has taken too long."""
    try:
        async with asyncio.timeout(START_SECONDS):
            while process.poll() is None and not socket.exists():  # noqa: ASYNC110, ASYNC240 - a local folder
                await asyncio.sleep(POLL_SECONDS)
    except TimeoutError:
        log.warning("the jobs process has not started within %g s; serving without jobs until it has", START_SECONDS)


async def _stop(child: SupervisedChild) -> None:
    """End a process, by force if it takes too long."""
    with suppress(TimeoutError):
        async with asyncio.timeout(STOP_SECONDS):
            await child.stop()
    child.kill()
