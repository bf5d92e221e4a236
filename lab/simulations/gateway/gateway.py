"""Builds the real picker from the flags of `trimtab serve`, and puts the model of Envoy in front of it."""

import argparse
import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from functools import cache, partial
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory

from lab.clock.loop import LoopClock
from lab.models.servers.calls import Call, Reply
from lab.models.servers.plain import Server
from lab.simulations.gateway.envoy import Envoy
from lab.simulations.gateway.network import connect_to
from trimtab_common.redis_connection import asyncio_connector
from trimtab_common.settings import Settings
from trimtab_gateway.commands.gateway.picker import build_features, build_shared
from trimtab_gateway.commands.options import add_serve_arguments
from trimtab_gateway.commands.serve.command import _llm_kinds
from trimtab_gateway.commands.serve.from_files import FleetReader
from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.pool.identify import Recogniser
from trimtab_gateway.server import PickerServer
from trimtab_gateway.services.service import Service
from trimtab_gateway.standalone.listed_services import ListedServers, ListedServices
from trimtab_gateway.standalone.names import split_entries
from trimtab_gateway.standalone.url_file import UrlFile

STARTUP_SECONDS = 6
"""Time to identify the servers before the first request."""

_cached_llm_kinds = cache(_llm_kinds)


@dataclass(frozen=True, slots=True)
class Gateway:
    """A running gateway. Clients call its `envoy`."""

    picker: Picker
    envoy: Envoy

    @property
    def service(self) -> Service:
        """Its first service."""
        return next(iter(self.picker.directory))

    def count_job_slots(self) -> int:
        """Return how many jobs the forwarder should keep open."""
        return sum(service.hold_queue.job_slots for service in self.picker.directory)


class RandomGateway:
    """Sends each request to any of the gateways, as a Kubernetes Service would."""

    def __init__(self, gateways: Sequence[Gateway], random: Random) -> None:
        self._gateways = gateways
        self._random = random

    async def send(self, call: Call) -> Reply:
        """Send a request."""
        return await self._random.choice(self._gateways).envoy.send(call)


@asynccontextmanager
async def serve(servers: Sequence[Server], flags: Sequence[str] = (), seed: int = 0) -> AsyncIterator[Gateway]:
    """Run `trimtab serve FLAGS` in virtual time. The servers' URLs are appended, unless a flag names a file of them."""
    arguments = _build_parser().parse_args(flags)
    if not arguments.url_file:
        arguments.urls = _list_urls(servers)
    by_address = {server.address: server for server in servers}
    with connect_to(by_address):
        process = _start_picker(arguments, Random(seed))
        process.tasks.start(partial(process.run, until=lambda: False))
        try:
            await asyncio.sleep(STARTUP_SECONDS)
            yield Gateway(process.picker, Envoy(process.picker, by_address, Random(f"envoy {seed}")))
            process.tasks.check()
        finally:
            await process.tasks.stop()


@contextmanager
def keep_url_file(servers: Sequence[Server]) -> Iterator[Path]:
    """Yield a file for `--url-file`, which is rewritten when servers join or leave."""
    with TemporaryDirectory(prefix="trimtab-simulator-") as folder:
        path = Path(folder, "urls")

        def write() -> None:
            path.write_text("\n".join(_list_urls(servers)), encoding="ascii")

        write()
        for server in servers:
            server.on_state.append(write)
        try:
            yield path
        finally:
            for server in servers:
                server.on_state.remove(write)


def _list_urls(servers: Sequence[Server]) -> list[str]:
    return [f"http://{server.address}" for server in servers if server.is_listed]


@cache
def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser("trimtab serve")
    add_serve_arguments(parser)
    parser.add_argument("--redis-url")  # `trimtab` adds it to all its commands
    return parser


def _start_picker(arguments: argparse.Namespace, random: Random) -> PickerServer:
    """Do what the command does, without its ports, child processes and environment variables."""
    settings = Settings.load(vars(arguments), {})
    file = UrlFile(Path(arguments.url_file), "") if arguments.url_file else None
    fleet = FleetReader(arguments, split_entries(" ".join(arguments.urls)), file).current
    arguments.server_urls = bool(arguments.policy)
    shared = replace(build_shared(arguments, settings, routes_by_model=False), clock=LoopClock(), random=random)
    build_features(arguments, shared)
    shared.publish_direct_routes = None  # the model of Envoy cannot bypass the picker
    listed = ListedServers(arguments.urls, Recogniser(shared.model_client, _cached_llm_kinds()).inspect, fleet, file)
    if arguments.redis_url:
        listed = replace(listed, connect=asyncio_connector(settings))
    process = PickerServer(shared)
    ListedServices(listed, process.directory, process.tasks).start()
    return process
