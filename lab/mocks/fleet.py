"""Run model servers as processes, each on its own loopback address like a pod."""

import http.client
import json
import os
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol, Self

from lab.ports import can_bind
from lab.process import LabError, Process, tcp_ready


class Program(Protocol):
    """A kind of model server that a fleet can run. It takes `--host` and `--port`; `Server.control` needs `/lab`."""

    def arguments(self, index: int) -> list[str]:
        """Return Python's arguments for the fleet's server at this index."""


@dataclass(frozen=True, slots=True)
class Server[SpecT: Program]:
    """One running model server."""

    name: str
    index: int
    host: str
    port: int
    spec: SpecT
    process: Process

    @property
    def endpoint(self) -> str:
        """The server's base URL."""
        return f"http://{self.host}:{self.port}"

    @property
    def address(self) -> str:
        """The server's `host:port`, as used in a Prometheus target."""
        return f"{self.host}:{self.port}"

    def control(self, **changes: Any) -> dict[str, Any]:
        """Apply any changes to the server's behaviour, such as `failing`, and return its state.

        Raises:
            LabError: it does not answer, or refuses the change.
        """
        connection = http.client.HTTPConnection(self.host, self.port, timeout=2)
        try:
            connection.request("POST", "/lab", body=json.dumps(changes))
            reply = connection.getresponse()
            state = json.loads(reply.read())
        except (OSError, ValueError, http.client.HTTPException) as error:
            raise LabError(f"model server {self.name} at {self.address}: {error}") from error
        finally:
            connection.close()
        if reply.status != 200:
            raise LabError(f"model server {self.name}: {state.get('error')}")
        return dict(state)


class Fleet[SpecT: Program]:
    """A thread-safe set of named model servers. As a context manager, it kills them all on exit.

    Args:
        network: the first three octets of the servers' addresses, such as 127.1.0.
        specs: the parameters of each server, in start order; further servers use the last entry.
        on_change: called after each start and stop, with the servers that run.
    """

    def __init__(
        self,
        folder: Path,
        network: str,
        port: int,
        specs: Sequence[SpecT],
        on_change: Callable[[list[Server[SpecT]]], None] = lambda _: None,
    ) -> None:
        self._folder = folder
        self._network = network
        self._port = port
        self._specs = tuple(specs)
        self._on_change = on_change
        self._servers: dict[str, Server[SpecT]] = {}
        self._lock = threading.RLock()
        self._closed = False

    def start(self, name: str) -> Server[SpecT]:
        """Start a server on the lowest free address, or return the running server with that name.

        Raises:
            LabError: it did not start, or the fleet is closed.
        """
        with self._lock:
            if self._closed:
                raise LabError(f"model server {name}: the fleet is closed")
            if name in self._servers:
                return self._servers[name]
            taken = {server.index for server in self._servers.values()}
            index = next(i for i in range(253) if i not in taken)
            spec = self._specs[min(index, len(self._specs) - 1)]
            host = f"{self._network}.{index + 1}"
            command = [sys.executable, *spec.arguments(index), f"--host={host}", f"--port={self._port}"]
            process = Process.start(
                f"model server {name}",
                command,
                log=self._folder / f"{name}.log",
                ready=tcp_ready(host, self._port),
            )
            server = Server(name, index, host, self._port, spec, process)
            self._servers[name] = server
            self._on_change(self.servers())
            return server

    def stop(self, name: str) -> None:
        """Stop the named server gracefully, if it is running."""
        with self._lock:
            server = self._servers.pop(name, None)
            if server is None:
                return
            self._on_change(self.servers())
        server.process.stop()

    def servers(self) -> list[Server[SpecT]]:
        """Return the running servers, sorted by address."""
        with self._lock:
            return sorted(self._servers.values(), key=lambda server: server.index)

    def close(self) -> None:
        """Kill all servers without draining them, and refuse to start new ones."""
        with self._lock:
            self._closed = True
            servers, self._servers = list(self._servers.values()), {}
        for server in servers:
            server.process.kill()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def free_network(port: int, addresses: int = 16, fleets: int = 2) -> str:
    """Find a prefix `127.N` where `port` is free on the first addresses of each fleet's subnet `127.N.FLEET`.

    Raises:
        LabError: there are none, most often because something listens on that port of all addresses.
    """
    first = os.getpid() % 200  # so that concurrent runs rarely try the same network
    for n in range(200):
        network = f"127.{1 + (first + n) % 200}"
        if all(can_bind(f"{network}.{fleet}.{i + 1}", port) for fleet in range(fleets) for i in range(addresses)):
            return network
    raise LabError(f"port {port} is taken on every loopback network that was tried; stop what listens on it")
