"""Runs the picker and its Envoy until a signal arrives or a successor takes over."""

import asyncio
import logging
import signal
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any

from trimtab_gateway.envoy.shutdown import HOW_TO_STOP
from trimtab_gateway.envoy_config.config import EnvoyConfig
from trimtab_gateway.envoy_config.feature import Features
from trimtab_gateway.envoy_config.retransmissions import limit_retransmissions
from trimtab_gateway.runtime.hangup import handle_hangups
from trimtab_gateway.runtime.tasks import wait_for_event
from trimtab_gateway.server import PickerServer
from trimtab_gateway.services.service import Shared
from trimtab_gateway.standalone.drain import EnvoyDrain
from trimtab_gateway.standalone.envoy_config import Addresses, adapt_config
from trimtab_gateway.standalone.envoy_process import Envoy
from trimtab_gateway.standalone.fleet import Fleet
from trimtab_gateway.standalone.folder import private_folder
from trimtab_gateway.standalone.handover.ports import CAN_REPLACE, PortClaim
from trimtab_gateway.standalone.handover.succession import Succession
from trimtab_gateway.standalone.handover.systemd import notify_ready
from trimtab_gateway.standalone.listed_services import ListedServers, ListedServices
from trimtab_gateway.standalone.urls import LOOPBACK, Address

log = logging.getLogger("gateway")


@dataclass(frozen=True, slots=True)
class Options:
    """How to run Envoy, and where to listen.

    Attributes:
        envoy_config: the shipped `envoy.yaml`, parsed.
        reload_fleet: returns the fleet's description after a SIGHUP.
        metrics_listen: HOST:PORT for the metrics and the dashboard; None to serve them at `listen`.
        names_server: whether responses get a header that names their server.
    """

    envoy_program: str
    envoy_workers: int
    envoy_config: Any
    features: Features
    reload_fleet: Callable[[], Fleet]
    claim: PortClaim
    metrics_listen: str | None = None
    names_server: bool = False

    @property
    def listen(self) -> Address:
        """The address that clients connect to."""
        return self.claim.address


async def serve(listed: ListedServers, shared: Shared, options: Options, on_ready: Callable[[int, bool], None]) -> None:
    """Serve the listed servers until SIGTERM, SIGINT, the end of the terminal, or a `--replace`.

    A second signal does not wait for running responses. SIGHUP rereads the files.

    Args:
        on_ready: called once requests are accepted, with the port of the dashboard and whether the SLO is enforced.

    Raises:
        ListenError: the address of the metrics cannot be bound.
        EnvoyError: Envoy does not start.
        HandoverError: the running gateway cannot be replaced.
    """
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    with private_folder() as folder:
        async with (
            PickerServer(shared, names_server=options.names_server) as picker,
            picker.listener(f"{LOOPBACK}:0") as listener,
        ):
            services = ListedServices(listed, picker.directory, picker.tasks)
            services.start()
            status_port = picker.serve_metrics(f"{LOOPBACK}:0")
            proxied_port = None if options.metrics_listen else status_port
            addresses = Addresses(options.listen, f"{folder}/admin", listener.port, proxied_port, CAN_REPLACE)
            config = options.features.apply(options.envoy_config, folder)
            envoy = _prepare_envoy(options, addresses, config)
            picker.tasks.start(options.features.follow_files)
            for feature in options.features.enabled:
                if feature.output:
                    picker.tasks.start(partial(envoy.watch_output, feature.output))
            handle_hangups(picker.tasks, partial(_reload, options, services, picker, envoy), stop.set)
            succession = Succession(options.claim, picker)
            picking = asyncio.create_task(_run_picker(picker))
            try:
                if options.metrics_listen:
                    succession.publish_metrics(options.metrics_listen)
                await _until_first(picking, _start(picker, succession, envoy), stop.wait())
                if not stop.is_set():
                    await succession.take_over()
                    notify_ready()
                    on_ready(succession.metrics_port or options.listen.port, _enforces_all(picker))
                await _until_first(
                    picking, envoy.supervise(config.restore_files), _wait_for_end(picker, succession, stop)
                )
                if succession.is_replaced:
                    await _until_first(
                        picking, _retire(picker, succession, envoy), _wait_for_two_signals(succession, stop)
                    )
                else:
                    await _until_first(picking, _shut_down(picker, succession, envoy), stop.wait())
            finally:
                succession.close()
                picking.cancel()
                envoy.kill()
                for connection in list(picker.grpc.connections):
                    connection.abort()


async def _start(picker: PickerServer, succession: Succession, envoy: Envoy) -> None:
    """Start the child processes. Envoy is last, because it gets a share of any predecessor's clients at once."""
    await picker.start_jobs(f"{LOOPBACK}:0", picker.status_server.port)
    await succession.prepare()
    await envoy.start()


async def _wait_for_end(picker: PickerServer, succession: Succession, stop: asyncio.Event) -> None:
    """Return when the port is to close: after a handover, or after a signal and the running jobs."""
    if not stop.is_set():
        await _until_first(None, succession.wait_for_successor(), stop.wait())
    succession.refuse_successors()
    if not succession.is_replaced:
        await picker.drain_jobs_after(stop)


async def _shut_down(picker: PickerServer, succession: Succession, envoy: Envoy) -> None:
    """Close the port, and finish the requests in progress."""
    await envoy.stop_accepting()
    succession.stopping.set()
    await _drain(picker, succession, envoy)
    await succession.wait_for_predecessor()


async def _retire(picker: PickerServer, succession: Succession, envoy: Envoy) -> None:
    """Leave the ports to the successor, and finish the requests and jobs in progress."""
    await envoy.stop_accepting()
    succession.close()
    await envoy.wait_for_clients_to_leave()
    await _drain(picker, succession, envoy)
    if succession.stopping.is_set() and picker.picker.passive_streams:  # they may report on the predecessor's work
        await succession.wait_for_predecessor()
    envoy.kill()  # first, or a submission on an idle connection would be refused by a jobs process that is stopping
    if jobs := picker.directory.shared.jobs:
        await jobs.drain()
    await succession.wait_for_predecessor()


async def _drain(picker: PickerServer, succession: Succession, envoy: Envoy) -> None:
    """Wait for Envoy's requests. On a stop, the time for a predecessor's idle streams runs beside that for these."""
    drain = EnvoyDrain(envoy, picker.picker, succession.stopping)
    picker.tasks.start(partial(succession.pass_on_stop, drain.may_close_streams))
    await drain.wait()


async def _wait_for_two_signals(succession: Succession, stop: asyncio.Event) -> None:
    """Return after the second signal, so that the first cuts no response of a replaced gateway either."""
    await wait_for_event(stop, None)
    succession.stopping.set()
    log.info("waiting for the work in progress to end; %s", HOW_TO_STOP)
    await stop.wait()


def _enforces_all(picker: PickerServer) -> bool:
    """Return whether every stated target and limit applies to all servers that are known so far."""
    return not any(service.find_unenforced() for service in picker.directory)


def _reload(options: Options, services: ListedServices, picker: PickerServer, envoy: Envoy) -> None:
    """Handle SIGHUP. The file of URLs needs nothing, because it is polled."""
    options.features.reload()
    picker.tasks.start(envoy.reopen_logs)
    services.apply_fleet(options.reload_fleet())


async def _run_picker(picker: PickerServer) -> None:
    """Run the picker until cancelled, also while Envoy drains, because requests may still wait for admission."""
    await picker.wait_for_servers()
    await picker.run(until=lambda: False)


def _prepare_envoy(options: Options, addresses: Addresses, config: EnvoyConfig) -> Envoy:
    """Complete and save Envoy's configuration, and return the Envoy that will use it."""
    adapt_config(config, addresses)
    limit_retransmissions(config)
    options.features.finish(config)
    return Envoy(
        options.envoy_program,
        config.save("envoy.json"),
        addresses.admin_socket,
        options.envoy_workers,
        has_access_log=config.has_access_log,
        port=addresses.listen.port,
    )


async def _until_first(background: asyncio.Task[None] | None, *coroutines: Coroutine[Any, Any, object]) -> None:
    """Run coroutines until one of them or the background task ends, and raise that one's error, if any."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    watched = [background, *tasks] if background else tasks
    try:
        done, _ = await asyncio.wait(watched, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    for task in done:
        task.result()
