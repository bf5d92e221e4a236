"""The `trimtab gateway` server: endpoint picker, endpoint discovery, access log and health check on one port."""

import asyncio
import gc
import logging
import signal
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, Self

from trimtab_gateway.envoy import access_log, activity, eds, first_token, health, upload_size
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.shutdown import drain
from trimtab_gateway.envoy_config.feature import Features
from trimtab_gateway.grpc.call import Call
from trimtab_gateway.grpc.connection import GrpcServer
from trimtab_gateway.grpc.listener import Listener
from trimtab_gateway.grpc.stream import GrpcStream
from trimtab_gateway.grpc.tls import Certificate
from trimtab_gateway.runtime.hangup import handle_hangups
from trimtab_gateway.runtime.tasks import BackgroundTasks, wait_for_event
from trimtab_gateway.services.access import find_guarded_routes
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.jobs import accepts_jobs
from trimtab_gateway.services.policy_services import PolicyServices, Sources
from trimtab_gateway.services.service import Shared
from trimtab_gateway.services.status_log import StatusLog
from trimtab_gateway.stages import ext_proc, prefill

if TYPE_CHECKING:
    from trimtab_gateway.dashboard.http import HttpServer

POLL_SECONDS = 0.2
"""Interval for checking the deadlines of cold starts. New servers and acknowledgements are handled at once."""
STARTUP_SECONDS = 1.0
"""How long the gateway waits for the servers to be known before it listens."""
GC_THRESHOLD = 3000
"""New objects between garbage collections. With the default of 700, a few open requests cause one. More frees later."""
_LOOPBACK_FOR = {"": "127.0.0.1", "0.0.0.0": "127.0.0.1", "::": "[::1]"}  # noqa: S104 - not bound here

log = logging.getLogger("gateway")


class ListenError(Exception):
    """An address cannot be bound."""

    def __init__(self, address: str, error: OSError) -> None:
        super().__init__(f"cannot listen there: {error.strerror or error}")
        self.address = address


def grpc_methods(picker: Picker) -> dict[bytes, Callable[[], GrpcStream]]:
    """Map each gRPC method path that the gateway serves to a factory for its stream handler."""
    directory = picker.directory
    return {
        ext_proc.PATH: partial(Call, partial(ext_proc.handle, picker)),
        first_token.PATH: partial(first_token.FirstTokenStream, picker),
        activity.PATH: partial(activity.ActivityStream, picker),
        upload_size.PATH: partial(upload_size.UploadSizeStream, picker),
        prefill.PATH: partial(prefill.PrefilledStream, picker),
        access_log.PATH: partial(access_log.AccessLogStream, directory),
        eds.PATH: partial(eds.EdsStream, picker, eds.ServerList(directory)),
        health.CHECK: partial(health.HealthCheckStream, directory),
        health.WATCH: partial(health.HealthWatchStream, directory),
    }


class PickerServer:
    """An async context manager that runs the picker. A supervisor adds the services to its directory.

    Args:
        names_server: whether responses get a header that names their server.

    Attributes:
        tasks: the supervisor's background tasks, which end with the context.
        status_server: that of the metrics and the dashboard, after `serve_metrics`.
    """

    status_server: HttpServer

    def __init__(self, shared: Shared, *, names_server: bool = False) -> None:
        self._news = asyncio.Event()
        self.directory = Directory(shared)
        shared.has_combining_service = lambda: any(service.pool.settings.combine for service in self.directory)
        self.directory.on_change = self._news.set
        self.tasks = BackgroundTasks()
        self.picker = Picker(self.directory, names_server=names_server)
        self.grpc = GrpcServer(grpc_methods(self.picker), shared.clock.monotonic)
        self.picker.bypass.body_wait_seconds = self.grpc.turn_wait_seconds
        self._stack = AsyncExitStack()
        self._stack.push_async_callback(self.tasks.stop)

    async def __aenter__(self) -> Self:
        self._stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(GC_THRESHOLD)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def wait_for_servers(self) -> None:
        """Wait until the servers are known, for at most `STARTUP_SECONDS`."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + STARTUP_SECONDS
        while not self.directory.is_ready and loop.time() < deadline:
            await wait_for_event(self._news, deadline - loop.time())

    def serve_metrics(self, address: str) -> int:
        """Serve the metrics and the dashboard at HOST:PORT, and return the port. May raise `ListenError`."""
        from trimtab_gateway.metrics.collector import serve_metrics  # noqa: PLC0415 - a picker without metrics saves the memory

        host, _, port = address.rpartition(":")
        try:
            self.status_server = self._stack.enter_context(serve_metrics(self.directory, host.strip("[]"), int(port)))
        except OSError as error:
            raise ListenError(address, error) from error
        return self.status_server.port

    async def start_jobs(self, status_address: str | None, status_port: int | None) -> None:
        """Start the processes of `--jobs`, given where any metrics are served."""
        if (jobs := self.directory.shared.jobs) is None:
            return
        host = (status_address or "").rpartition(":")[0]
        host = _LOOPBACK_FOR.get(host.strip("[]"), host)
        status_url = f"http://{host}:{status_port or self.serve_metrics(f'{host}:0')}"
        await self._stack.enter_async_context(jobs.running(self.tasks, status_url, self._list_job_policies))

    def _list_job_policies(self) -> list[str]:
        """Return the policies that accept jobs."""
        return [service.policy for service in self.directory if accepts_jobs(service)]

    async def drain_jobs_after(self, stop: asyncio.Event) -> None:
        """Wait for a signal, and then for the running jobs. A second signal ends that wait, and leaves `stop` set."""
        await wait_for_event(stop, None)
        if (jobs := self.directory.shared.jobs) is None:
            return
        waits = [asyncio.create_task(jobs.drain()), asyncio.create_task(stop.wait())]
        try:
            await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for wait in waits:
                wait.cancel()

    def listener(self, address: str, certificate: Certificate | None = None) -> Listener:
        """Bind HOST:PORT for Envoy's gRPC calls. May raise `ListenError`."""
        try:
            return Listener(address, self.grpc.create_connection, certificate)
        except OSError as error:
            raise ListenError(address, error) from error

    def wake(self) -> None:
        """Have `run` check its condition now."""
        self._news.set()

    async def run(self, until: Callable[[], bool]) -> None:
        """Pass on changes, expire deadlines and log problems, until the condition holds."""
        loop = asyncio.get_running_loop()
        status_logs: dict[str, StatusLog] = {}
        next_second = loop.time()
        while not until():
            self.picker.poll()
            if loop.time() + POLL_SECONDS / 2 >= next_second:
                next_second = max(next_second, loop.time() - POLL_SECONDS) + 1.0
                self.tasks.check()
                status_logs = _log_changes(self.picker, status_logs, loop.time())
                self.grpc.check_timeouts()
                self.directory.shortages.update()
                self.directory.shared.guarded_routes = find_guarded_routes(self.directory)
            await self._wait_for_news()

    async def _wait_for_news(self) -> None:
        """Wait for a change or the next poll, and measure how late the event loop is."""
        shared = self.directory.shared
        shared.lag.wake_by = shared.clock.monotonic() + POLL_SECONDS
        await wait_for_event(self._news, POLL_SECONDS)
        now = shared.clock.monotonic()
        shared.lag.record(now - shared.lag.wake_by, now)


async def serve(
    sources: Sources,
    shared: Shared,
    listen: str,
    certificate: Certificate | None = None,
    *,
    features: Features | None = None,
    metrics_listen: str | None = None,
    names_server: bool = False,
) -> None:
    """Serve Envoy's gRPC services on `listen` (HOST:PORT) until SIGTERM or SIGINT, with TLS if there is a certificate.

    The first signal drains the running jobs and then the responses in progress, and a second one stops at once.
    SIGHUP rereads the files.

    Args:
        metrics_listen: HOST:PORT for Prometheus metrics, if any.
        names_server: whether responses get a header that names their server.

    Raises:
        ListenError: an address cannot be bound.
    """
    stop = asyncio.Event()

    async with PickerServer(shared, names_server=names_server) as server:
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        features = features or Features()
        server.tasks.start(features.follow_files)
        handle_hangups(server.tasks, features.reload, stop.set)
        with PolicyServices(sources, server.directory, server.tasks):
            await server.wait_for_servers()
            status_port = server.serve_metrics(metrics_listen) if metrics_listen else None
            await server.start_jobs(metrics_listen, status_port)  # first, or a ready pod would refuse jobs
            async with server.listener(listen, certificate):
                jobs = server.tasks.start(partial(server.drain_jobs_after, stop))
                jobs.add_done_callback(lambda _: server.wake())
                await server.run(until=jobs.done)
                jobs.result()
            shared.watches.close_all()
            await drain(server.grpc, server.picker, interrupt=stop)


def _log_changes(picker: Picker, earlier: dict[str, StatusLog], now: float) -> dict[str, StatusLog]:
    """Log what is new about each service, and return the status logs of the current services."""
    status_logs = {}
    for service in picker.directory.all_services:
        status_logs[service.policy] = status_log = earlier.get(service.policy) or StatusLog(service.policy)
        status_log.update(*service.describe(), now)
        service.hang_log.update(service.describe_hang(), now)
        for problem in service.find_unenforced():
            picker.warn_once(f"{service.policy}: {problem}")
        for notice in filter(None, (service.take_swap_notice(), service.take_slots_advice())):
            log.info("%s: %s", service.policy, notice)
        if refusals := service.summarize_refusals():
            log.warning("%s: %s", service.policy, refusals)
        if picker.has_outdated_envoy and service.hold_queue.terms.has_priorities:
            picker.warn_about_proxy("Envoy reports no priorities or first tokens, so admission uses only the limit")
    if picker.has_outdated_envoy and picker.directory.shared.routes_by_model:
        picker.warn_about_proxy("Envoy may send a request to a server of another model when it retries")
    return status_logs
