"""Runs the picker and its Envoy until a signal arrives."""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Any

from trimtab_gateway.envoy_config.feature import Features
from trimtab_gateway.hangup import handle_hangups
from trimtab_gateway.server import ListenError, PickerServer
from trimtab_gateway.services.service import Shared
from trimtab_gateway.standalone.envoy_config import Addresses, adapt_config
from trimtab_gateway.standalone.envoy_process import Envoy
from trimtab_gateway.standalone.fleet import Fleet
from trimtab_gateway.standalone.listed_services import ListedServers, ListedServices
from trimtab_gateway.standalone.urls import LOOPBACK, Address

MAX_FOLDER_CHARACTERS = 70
"""The path of a Unix socket has at most 104 bytes on macOS, and 108 on Linux."""


@dataclass(frozen=True, slots=True)
class Options:
    """How to run Envoy, and where to listen.

    Attributes:
        envoy_config: the shipped `envoy.yaml`, parsed.
        reload_fleet: returns the fleet's description after a SIGHUP.
        listen: as `check_address` has returned it.
        metrics_listen: HOST:PORT for the metrics and the dashboard; None to serve them at `listen`.
        names_server: whether responses get a header that names their server.
    """

    envoy_program: str
    envoy_workers: int
    envoy_config: Any
    features: Features
    reload_fleet: Callable[[], Fleet]
    listen: Address
    metrics_listen: str | None = None
    names_server: bool = False


def check_address(address: Address) -> Address:
    """Return the IP address and port that Envoy is to bind, where port 0 stands for a free one.

    Raises:
        ListenError: it cannot be bound.
    """
    try:
        family, *_, resolved = min(socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM))
        with socket.socket(family) as trial:
            trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            trial.bind(resolved)
            return Address(*trial.getsockname()[:2])
    except OSError as error:
        raise ListenError(str(address), error) from error


async def serve(listed: ListedServers, shared: Shared, options: Options, on_ready: Callable[[int, bool], None]) -> None:
    """Serve the listed servers until SIGTERM, SIGINT or the end of the terminal.

    A second signal does not wait for running responses. SIGHUP rereads the files.

    Args:
        on_ready: called once requests are accepted, with the port of the dashboard and whether the SLO is enforced.

    Raises:
        ListenError: the address of the metrics cannot be bound.
        EnvoyError: Envoy does not start.
    """
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    parent = gettempdir() if len(gettempdir().encode()) <= MAX_FOLDER_CHARACTERS else "/tmp"  # noqa: S108 - a private subfolder
    with TemporaryDirectory(prefix="trimtab-", dir=parent) as folder:
        async with (
            PickerServer(shared, names_server=options.names_server) as picker,
            picker.listener(f"{LOOPBACK}:0") as listener,
        ):
            services = ListedServices(listed, picker.directory, picker.tasks)
            services.start()
            status_port = picker.serve_metrics(options.metrics_listen or f"{LOOPBACK}:0")
            proxied_port = None if options.metrics_listen else status_port
            addresses = Addresses(options.listen, f"{folder}/admin", listener.port, proxied_port)
            envoy = _prepare_envoy(options, addresses, Path(folder))
            picker.tasks.start(options.features.follow_files)
            for feature in options.features.enabled:
                if feature.output:
                    picker.tasks.start(partial(envoy.watch_output, feature.output))
            handle_hangups(picker.tasks, partial(_reload, options, services, picker, envoy), stop.set)
            dashboard_port = status_port if options.metrics_listen else options.listen.port
            picking = asyncio.create_task(_run_picker(picker))
            try:
                await _until_first(picking, picker.start_jobs(options.metrics_listen, status_port), stop.wait())
                proxying = envoy.run(lambda: on_ready(dashboard_port, _enforces_all(picker)))
                await _until_first(picking, proxying, picker.drain_jobs_after(stop))
                await _until_first(picking, envoy.drain(), stop.wait())
            finally:
                picking.cancel()
                envoy.kill()
                for connection in list(picker.grpc.connections):
                    connection.abort()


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


def _prepare_envoy(options: Options, addresses: Addresses, folder: Path) -> Envoy:
    """Write Envoy's configuration into a folder, and return the Envoy that will use it."""
    config = options.features.apply(options.envoy_config, folder)
    adapt_config(config, addresses)
    options.features.finish(config)
    return Envoy(
        options.envoy_program,
        config.save("envoy.json"),
        addresses.admin_socket,
        options.envoy_workers,
        has_access_log=config.has_access_log,
    )


async def _until_first(background: asyncio.Task[None], *coroutines: Coroutine[Any, Any, object]) -> None:
    """Run coroutines until one of them or the background task ends, and raise that one's error, if any."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    done, _ = await asyncio.wait([background, *tasks], return_when=asyncio.FIRST_COMPLETED)
    for task in tasks:
        task.cancel()
    for task in done:
        task.result()
