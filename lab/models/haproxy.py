"""The baseline: a model of HAProxy with `balance leastconn`. It buffers whole bodies, as nginx does."""

import asyncio
from collections import deque
from collections.abc import Sequence
from math import inf
from random import Random

from lab.models.servers.calls import HOP_SECONDS, Call, Reply, download
from lab.models.servers.plain import Server, Work


class Haproxy:
    """Has sticky polls, ejects no server that accepts connections, and completes the requests of clients that leave.

    Args:
        random: breaks ties, for the control. Without it, equal servers take turns.
    """

    def __init__(
        self,
        servers: Sequence[Server],
        maxconn: int | None = None,
        timeout_seconds: float | None = None,
        random: Random | None = None,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._maxconn = maxconn or inf
        self._timeout_seconds = timeout_seconds
        self._random = random
        self._by_address = {server.address: server for server in servers}
        self._connections = dict.fromkeys(servers, 0)  # the server that was chosen last is at the end
        self._queue: deque[tuple[Call, asyncio.Future[Reply]]] = deque()
        self._forwards: dict[Work, asyncio.Task[None]] = {}
        self._on_state()
        for server in servers:
            server.on_state.append(self._on_state)

    async def send(self, call: Call) -> Reply:
        """Queue a request, and wait for its response."""
        await asyncio.sleep(HOP_SECONDS + call.upload_seconds)
        reply: asyncio.Future[Reply] = self._loop.create_future()
        self._queue.append((call, reply))
        self._dispatch()
        return await download(call, await reply)

    def _on_state(self) -> None:
        self._usable = {server for server in self._connections if server.is_up and server.is_listed}
        self._dispatch()

    def _choose(self) -> Server | None:
        free = [each for each, count in self._connections.items() if count < self._maxconn and each in self._usable]
        if self._random:
            self._random.shuffle(free)
        return min(free, key=self._connections.__getitem__, default=None)

    def _dispatch(self) -> None:
        while self._queue and (server := self._choose()):
            call, reply = self._queue.popleft()
            if call.holder:
                server = self._by_address[call.holder]
                self._connections[server] += 1
            else:
                self._connections[server] = self._connections.pop(server) + 1
            work = server.submit(call)
            self._forwards[work] = self._loop.create_task(self._forward(server, work, reply))

    async def _forward(self, server: Server, work: Work, reply: asyncio.Future[Reply]) -> None:
        has_begun, _ = await asyncio.wait([work.first_token], timeout=self._timeout_seconds)
        first_token_at = self._loop.time()
        status = (await work.done or 502) if has_begun else 504
        server.disconnect(work)
        self._connections[server] -= 1
        del self._forwards[work]
        if not reply.done():
            reply.set_result(Reply(status, work.document, server.address, first_token_at))
        self._dispatch()
