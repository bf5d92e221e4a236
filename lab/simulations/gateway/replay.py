"""Replays a scene in real time, behind the real `trimtab serve` and the real HAProxy."""

import asyncio
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from lab.models.servers.plain import Server
from lab.ports import free_port
from lab.process import LabError, Process, tcp_ready
from lab.serve import TRIMTAB, Serve
from lab.simulations.gateway.scenes import DEPARTURES, Scene
from lab.simulations.gateway.sockets import HttpClient, Listener
from lab.simulations.gateway.verdict import Verdict
from lab.simulations.gateway.world import World

VIRTUAL_ONLY = (
    "has_jobs",
    "stream",
    "task",
    "join_at",
    "leave_at",
    *DEPARTURES,
    "has_redis",
    "combine_limit",
    "slow_upload_share",
    "slow_download_share",
)
SETTLE_SECONDS = 3.0
"""The pause before the first request, in which the servers are identified and the CPU becomes idle."""
HAPROXY_CONFIG = """
global
  nbthread 1
  maxconn 2000
listen servers
  mode http
  bind 127.0.0.1:{port}
  balance leastconn
  option redispatch 1
  timeout connect 5s
  timeout client 1h
  timeout queue 1h
  timeout server {timeout_ms:.0f}
  default-server check maxconn {maxconn}
{servers}
"""

type Proxy = Callable[[Sequence[str], Path], AbstractContextManager[str]]
"""Runs a load balancer in front of these addresses, with its files in a folder, and yields its URL."""


def find_obstacles(scene: Scene) -> list[str]:
    """Return the scene's features that cannot be played in real time."""
    return [name for name in VIRTUAL_ONLY if name in (scene.kind, *scene.features)]


async def replay(scene: Scene) -> Verdict:
    """Play a scene behind both programs at once, each with its own servers. May raise `LabError`."""
    if obstacles := find_obstacles(scene):
        raise LabError(f"a scene with {', '.join(obstacles)} cannot be played in real time; try to shrink it")
    ours = World(scene)
    theirs = World(scene)
    haproxy = partial(run_haproxy, maxconn=scene.stated_slots, timeout_seconds=scene.timeout_seconds)
    trimtab = partial(run_trimtab, flags=[*scene.flags, "--envoy-workers=1"])
    async with AsyncExitStack() as stack:
        their_client = await start_proxy(haproxy, await listen(theirs.servers, stack), stack)
        our_client = await start_proxy(trimtab, await listen(ours.servers, stack), stack)
        await asyncio.sleep(SETTLE_SECONDS)
        return Verdict(scene, *await asyncio.gather(ours.play(our_client), theirs.play(their_client)))


async def listen(servers: Sequence[Server], stack: AsyncExitStack) -> list[str]:
    """Open a port for each server, and return their addresses."""
    return [await stack.enter_async_context(Listener(server)) for server in servers]


async def start_proxy(proxy: Proxy, addresses: Sequence[str], stack: AsyncExitStack) -> HttpClient:
    """Return the client of a new proxy. It starts and stops in a thread, because the servers must keep answering."""
    process = proxy(addresses, Path(stack.enter_context(TemporaryDirectory(prefix="trimtab-simulator-"))))
    url = await asyncio.to_thread(process.__enter__)
    stack.push_async_callback(asyncio.to_thread, process.__exit__, None, None, None)
    return stack.enter_context(closing(HttpClient(url)))


@contextmanager
def run_haproxy(
    addresses: Sequence[str], folder: Path, maxconn: int | None = None, timeout_seconds: float | None = None
) -> Iterator[str]:
    """Run HAProxy with the settings that its model has, and yield its URL."""
    if not shutil.which("haproxy"):
        raise LabError("haproxy is not on the PATH; install it with your package manager")
    port = free_port()
    servers = "\n".join(f"  server s{index} {address}" for index, address in enumerate(addresses))
    timeout_ms = 1000 * (timeout_seconds or 3600)
    config = folder / "haproxy.cfg"
    config.write_text(HAPROXY_CONFIG.format(port=port, timeout_ms=timeout_ms, maxconn=maxconn or 0, servers=servers))
    command = ["haproxy", "-db", "-f", str(config)]
    with Process.start("haproxy", command, log=folder / "haproxy.log", ready=tcp_ready("127.0.0.1", port)):
        yield f"http://127.0.0.1:{port}"


@contextmanager
def run_trimtab(
    addresses: Sequence[str], folder: Path, flags: Sequence[str] = (), command: Sequence[str] = TRIMTAB
) -> Iterator[str]:
    """Run `trimtab serve`, and yield its URL."""
    with Serve(folder / "serve.log", *flags, *(f"http://{each}" for each in addresses), trimtab=command) as serve:
        yield serve.url
