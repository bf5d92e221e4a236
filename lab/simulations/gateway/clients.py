"""Clients that send requests, poll their tasks, retry and give up."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from random import Random
from typing import NamedTuple

from lab.models.servers.calls import QUICK_PATH, Balancer, Call, Reply

GAVE_UP = Reply(499, cause="gave up")
FINAL_STATUSES = (200, 404, 422)
RETRY_PAUSE_SECONDS = 0.5
"""The first backoff of OpenAI's SDK."""
POLL_BACKOFF = 1.2
REQUESTS_PER_QUICK_GET = 4


@dataclass(frozen=True, slots=True)
class ClientSpec:
    """How clients behave.

    Attributes:
        patience_seconds: when they give up an attempt.
        workers: the clients of a closed loop; 0 to send each request at its own time.
        usual_seconds: how long they expect a request to take, which sets their pauses.
        has_polls: whether they also send quick GETs.
        has_random_patience: whether each attempt gets a uniform share of the patience.
    """

    patience_seconds: float | None = None
    retries: int = 0
    workers: int = 0
    usual_seconds: float = 1.0
    has_polls: bool = False
    has_random_patience: bool = False


class Record(NamedTuple):
    """How a request has ended. Its times run from its last byte to the answer, and include all further attempts."""

    call: Call
    reply: Reply
    seconds: float
    first_token_seconds: float


class Clients:
    """The clients of one load balancer.

    Attributes:
        records: in the order in which the requests ended.
        on_call: called before a request's first attempt.
        on_last_arrival: called when no further request is due; in a closed loop, at the start.
    """

    def __init__(self, balancer: Balancer, spec: ClientSpec | None = None) -> None:
        self._now = asyncio.get_running_loop().time
        self._balancer = balancer
        self._spec = spec or ClientSpec()
        self._random = Random(0)
        self._quick_gets: list[asyncio.Task[Reply]] = []
        self.records: list[Record] = []
        self.on_call: Callable[[Call], None] = lambda _: None
        self.on_last_arrival: Callable[[], None] = lambda: None

    async def play(self, calls: Iterable[Call]) -> list[Record]:
        """Send the requests, and wait until all have ended."""
        started_at = self._now()
        pending = iter(sorted(calls, key=lambda call: call.at_seconds))
        async with asyncio.TaskGroup() as tasks:
            if self._spec.workers:
                for _ in range(self._spec.workers):
                    tasks.create_task(self._run_worker(pending))
            else:
                for call in pending:
                    await asyncio.sleep(started_at + call.at_seconds - self._now())
                    tasks.create_task(self._complete(call))
            self.on_last_arrival()
        for task in self._quick_gets:
            if not task.cancel():
                task.result()
        return self.records

    async def _run_worker(self, pending: Iterator[Call]) -> None:
        for call in pending:
            if (await self._complete(call)).status != 200:
                await asyncio.sleep(self._spec.usual_seconds)  # or one outage would use up all requests

    async def _complete(self, call: Call) -> Reply:
        sent_at = self._now() + call.upload_seconds
        self.on_call(call)
        if self._spec.has_polls and call.number % REQUESTS_PER_QUICK_GET == 0:
            quick_get = Call(method="GET", path=QUICK_PATH, is_poll=True)
            self._quick_gets.append(asyncio.create_task(self._balancer.send(quick_get)))
        reply = await self._attempt(call)
        for retry in range(self._spec.retries):
            if reply.status in FINAL_STATUSES:
                break
            await asyncio.sleep(RETRY_PAUSE_SECONDS * 2**retry * self._random.uniform(0.75, 1))
            reply = await self._attempt(call)
        now = self._now() - reply.download_seconds
        self.records.append(Record(call, reply, now - sent_at, (reply.first_token_at or now) - sent_at))
        return reply

    async def _attempt(self, call: Call) -> Reply:
        patience_seconds = self._spec.patience_seconds
        if patience_seconds and self._spec.has_random_patience:
            patience_seconds *= self._random.random()
        if patience_seconds:
            patience_seconds += call.upload_seconds + call.download_seconds
        try:
            async with asyncio.timeout(patience_seconds):
                reply = await self._balancer.send(call)
                if reply.status == 202 and reply.document:
                    return await self._poll_task(reply.document["id"], reply.server)
                return reply
        except TimeoutError:
            return GAVE_UP

    async def _poll_task(self, task_id: str, holder: str) -> Reply:
        poll = Call(method="GET", path=f"/tasks/{task_id}", is_poll=True, holder=holder)
        pause_seconds = max(self._spec.usual_seconds / 2, 1)
        while True:
            pause_seconds *= POLL_BACKOFF
            await asyncio.sleep(pause_seconds)
            reply = await self._balancer.send(poll)
            if reply.status != 200 or not reply.document:
                return reply
            if reply.document["status"] is not None:
                return reply._replace(status=reply.document["status"])
