"""Plain HTTP servers that sleep for as long as a request's body says. They have no metrics and list no models."""

from __future__ import annotations

import asyncio
import contextlib
import json
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import AsyncIterator
from http import HTTPStatus

from bench.plain_fleets.http1 import CONNECTION_ERRORS, encode_message, read_message
from bench.plain_fleets.scenes import Scene

JOB_PATH = "/predict"
HEALTH_PATH = "/health"
FAILURE_SECONDS = 0.002
"""How long a failing server takes to answer 500."""


class Server(ABC):
    """A model server. At speed 0, it fails every job quickly, but still passes its health check."""

    def __init__(self, speed: float) -> None:
        self.speed = speed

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
        if not self.speed:
            await asyncio.sleep(FAILURE_SECONDS)
            return HTTPStatus.INTERNAL_SERVER_ERROR
        await asyncio.sleep(seconds / self.speed)
        return HTTPStatus.OK

    async def _serve_connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(*CONNECTION_ERRORS):
            while not writer.is_closing():
                head, body = await read_message(reader)
                status = await self._handle(head.split(maxsplit=2)[1].decode(), body)
                if not writer.is_closing():
                    writer.write(encode_message(f"HTTP/1.1 {status.value} {status.phrase}", "{}"))

    async def _handle(self, path: str, body: bytes) -> HTTPStatus:
        if path == JOB_PATH:
            return await self.run(json.loads(body)["seconds"])
        return HTTPStatus.OK if path == HEALTH_PATH else HTTPStatus.NOT_FOUND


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
    """Runs one batch at a time, which starts when it is full or after a short window."""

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
        return await asyncio.shield(status)

    async def _run_batches(self) -> None:
        while self._waiting:
            if len(self._waiting) < self._scene.slots:
                self._has_full_batch.clear()
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._has_full_batch.wait(), self._scene.batch_window_seconds)
            batch = [self._waiting.popleft() for _ in range(min(len(self._waiting), self._scene.slots))]
            outcome = await self._work(self._scene.batch_seconds([seconds for seconds, _ in batch]))
            for _, status in batch:
                status.set_result(outcome)


def build_servers(scene: Scene) -> list[Server]:
    """Return one contender's servers for a scene."""
    if scene.is_batching:
        return [BatchingServer(speed, scene) for speed in scene.speeds]
    return [QueueingServer(speed, scene.slots) for speed in scene.speeds]
