"""Plain HTTP servers that sleep for as long as a request's body says. They have no metrics and list no models."""

from __future__ import annotations

import asyncio
import contextlib
import json
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Sequence
from http import HTTPStatus

from bench.plain_fleets.scenes import Scene
from lab.http1 import CONNECTION_ERRORS, encode_message, read_message

JOB_PATH = "/predict"
HEALTH_PATH = "/health"
FAILURE_SECONDS = 0.002
"""How long a failing server takes to answer 500."""
HANG_SECONDS = 86_400.0


class Server(ABC):
    """A model server. At speed 0, it fails every job quickly, but still passes its health check.

    Attributes:
        is_hanging: whether the jobs that it starts never end. It still passes its health check.
        stops_on_disconnect: whether it drops a job whose client has left. A batch that has started goes on.
    """

    def __init__(self, speed: float) -> None:
        self.speed = speed
        self.is_hanging = False
        self.stops_on_disconnect = False

    @contextlib.asynccontextmanager
    async def listen(self) -> AsyncIterator[str]:
        """Serve on a loopback port, and yield the address as HOST:PORT."""
        listener = await asyncio.start_server(self._serve_connection, "127.0.0.1", 0, backlog=1024)
        with contextlib.closing(listener):
            yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"

    @abstractmethod
    async def run(self, seconds: float, /) -> HTTPStatus:
        """Run a job that takes this long at speed 1, and return the response's status."""

    async def _work(self, seconds: float) -> HTTPStatus:
        if self.is_hanging:
            await asyncio.sleep(HANG_SECONDS)
        if not self.speed:
            await asyncio.sleep(FAILURE_SECONDS)
            return HTTPStatus.INTERNAL_SERVER_ERROR
        await asyncio.sleep(seconds / self.speed)
        return HTTPStatus.OK

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(*CONNECTION_ERRORS, asyncio.CancelledError):
            while not writer.is_closing():
                head, body = await read_message(reader)
                response = self._handle(head.split(maxsplit=2)[1].decode(), body)
                status = await (_cancel_on_disconnect(response, reader) if self.stops_on_disconnect else response)
                if not writer.is_closing():
                    writer.write(encode_message(f"HTTP/1.1 {status.value} {status.phrase}", "{}"))

    async def _handle(self, path: str, body: bytes) -> HTTPStatus:
        if path == JOB_PATH:
            return await self.run(json.loads(body)["seconds"])
        return HTTPStatus.OK if path == HEALTH_PATH else HTTPStatus.NOT_FOUND


async def _cancel_on_disconnect(response: Awaitable[HTTPStatus], reader: asyncio.StreamReader) -> HTTPStatus:
    """Return a response's status. Raise `CancelledError` if the connection closes first."""
    work = asyncio.ensure_future(response)
    disconnect = asyncio.create_task(reader.read(1))  # no proxy pipelines its requests
    disconnect.add_done_callback(lambda _: work.cancel())
    try:
        return await work
    finally:
        disconnect.cancel()
        await asyncio.gather(disconnect, return_exceptions=True)


class QueueingServer(Server):
    """Runs one job in each slot, and queues the others in order of arrival."""

    def __init__(self, speed: float, slots: int) -> None:
        super().__init__(speed)
        self._slots = asyncio.Semaphore(slots)

    async def run(self, seconds: float) -> HTTPStatus:
        async with self._slots:
            return await self._work(seconds)


class RefusingServer(QueueingServer):
    """Answers 409 while all its slots are busy, as Cog does."""

    async def run(self, seconds: float) -> HTTPStatus:
        return HTTPStatus.CONFLICT if self._slots.locked() else await super().run(seconds)


class BatchingServer(Server):
    """Runs one batch at a time, which starts when it is full or after the scene's window, which may be 0."""

    def __init__(self, speed: float, scene: Scene) -> None:
        super().__init__(speed)
        self._scene = scene
        self._waiting: deque[tuple[float, asyncio.Future[HTTPStatus]]] = deque()
        self._has_full_batch = asyncio.Event()
        self._worker: asyncio.Task[None] | None = None

    async def run(self, seconds: float) -> HTTPStatus:
        if not self.speed:
            return await self._work(seconds)
        status: asyncio.Future[HTTPStatus] = asyncio.get_running_loop().create_future()
        self._waiting.append((seconds, status))
        if len(self._waiting) >= self._scene.slots:
            self._has_full_batch.set()
        if self._worker is None or self._worker.done():
            self._worker = asyncio.create_task(self._run_batches())
        try:
            return await asyncio.shield(status)
        except asyncio.CancelledError:
            with contextlib.suppress(ValueError):  # its batch has started
                self._waiting.remove((seconds, status))
            raise

    async def _run_batches(self) -> None:
        while self._waiting:
            if self._scene.has_batch_window and len(self._waiting) < self._scene.slots:
                self._has_full_batch.clear()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._has_full_batch.wait(), self._scene.batch_window_seconds)
            batch = [self._waiting.popleft() for _ in range(min(len(self._waiting), self._scene.slots))]
            if not batch:
                return
            outcome = await self._work(self._scene.batch_seconds([seconds for seconds, _ in batch]))
            for _, status in batch:
                status.set_result(outcome)


def build_servers(scene: Scene) -> list[Server]:
    """Return one contender's servers for a scene."""
    kind = RefusingServer if scene.is_refusing else QueueingServer
    servers = [
        BatchingServer(speed, scene) if scene.is_batching else kind(speed, scene.slots) for speed in scene.speeds
    ]
    for server in servers:
        server.stops_on_disconnect = scene.stops_on_disconnect
    return list(servers)


def apply_fault(scene: Scene, servers: Sequence[Server]) -> None:
    """Make the scene's faulty server slow down, fail or hang."""
    server = servers[scene.faulty_server]
    if scene.fault == "hanging":
        server.is_hanging = True
    else:
        server.speed = scene.speed_after_fault(scene.faulty_server)
