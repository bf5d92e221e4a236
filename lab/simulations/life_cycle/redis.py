"""A real Redis whose keys expire in virtual time, and which can refuse the controller."""

import shutil
import socket
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import redis

from lab.clock import VirtualClock
from lab.clock.wall_clock import REDIS_OPTIONS, WallClock
from lab.process import LabError, Process

CLIENTS_USER = "clients"
ACL_RULES = {"": ("allkeys",), "all keys": ("resetkeys",), "BullMQ's keys": ("resetkeys", "~trimtab:*")}
"""The controller's access, by what it is denied."""


@dataclass(frozen=True)
class Redis:
    """The server. The controller connects to `url`, and everyone else has another user."""

    url: str
    client: Any

    @property
    def clients_url(self) -> str:
        """The URL for a queue's workers."""
        return f"{self.url}?username={CLIENTS_USER}&password={CLIENTS_USER}"

    def deny(self, keys: str) -> None:
        """Refuse the controller's commands on some keys, named as in `ACL_RULES`."""
        self.client.execute_command("ACL", "SETUSER", "default", *ACL_RULES[keys])


@contextmanager
def run_redis(clock: VirtualClock) -> Iterator[Redis]:
    """Run an empty Redis on a clock's time. May raise `LabError`."""
    if not shutil.which("redis-server"):
        raise LabError("redis-server is not installed; run `make tools`, and add build/tools/bin to PATH")
    with TemporaryDirectory(prefix="trimtab-simulator-") as name:
        folder = Path(name)
        path = folder / "socket"
        wall_clock = WallClock(folder, clock.time())
        clock.on_change(lambda: wall_clock.set(clock.time()))
        user = ["--user", CLIENTS_USER, "on", f">{CLIENTS_USER}", "allkeys", "allchannels", "allcommands"]
        options = ["--port", "0", "--unixsocket", str(path), "--save", "", *REDIS_OPTIONS, *user]
        command = [*wall_clock.command_prefix, "redis-server", *options]
        url = f"unix://{path}"
        client = redis.from_url(url, username=CLIENTS_USER, password=CLIENTS_USER, decode_responses=True)
        process = Process.start("redis", command, log=folder / "log", folder=folder, ready=lambda: _accepts(path))
        try:
            with closing(client):
                yield Redis(url, client)
        finally:
            process.kill()  # it has nothing to save, and its shutdown would wait for a timer


def _accepts(path: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(str(path)) == 0
