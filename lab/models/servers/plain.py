"""Model servers, one class for each kind. They use only asyncio's timers, so they run in virtual and in real time."""

import asyncio
import json
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from math import inf
from random import Random
from typing import Any

from lab.models.servers.calls import QUICK_PATH, Call

RESET = 0
"""Stands for the status of a request whose server has crashed."""
HEALTH_PATH = "/health"
INSTANT_SECONDS = 0.002
"""The time for an answer that needs no slot."""
FIRST_TOKEN_SECONDS = 0.1
BAD_INPUT_SHARE = 0.1
"""The part of its usual time after which a bad input fails."""
SLOW_FACTOR = 4
FULL_BATCH_FACTOR = 1.5
"""How much longer a request takes in a full batch."""
ERROR_PAGE = "<!DOCTYPE html><html><body><h1>The endpoint is offline</h1></body></html>"
ERROR_PAGE_SECONDS = 0.2
"""The round trip to a tunnel's edge."""
BAD_GATEWAY = 502
KEEPALIVE_INTERVAL_SECONDS = 5.0
"""The time until a host that has returned gets a packet of an old connection, and resets it."""


class State(StrEnum):
    """A server's condition. One that hangs or fails still passes its health check."""

    HEALTHY = "healthy"
    ABSENT = "absent"
    UNLISTED = "unlisted"
    CRASHED = "crashed"
    HANGING = "hanging"
    FAILING = "failing"
    SLOW = "slow"
    VANISHED = "vanished"
    """Its host answers no packet, so connections are neither refused nor reset."""
    ERROR_PAGE = "error page"
    """It has stopped behind a tunnel, which answers every path by itself."""


@dataclass(frozen=True, slots=True)
class ServerSpec:
    """What the servers of a fleet have in common.

    Attributes:
        kind: a key of `KINDS`.
        stops_on_disconnect: whether a server drops the work of a client that has left.
        blocks_pages: whether its other pages wait for the running request.
        warmup_seconds: added to its first request.
        load_seconds: the time to load a model.
        held_models: how many models fit into its memory; 0 for all.
        error_page_status: what its tunnel answers while it is stopped.
        dead_peer_seconds: the time after which TCP gives up a connection to its vanished host.
    """

    kind: str = "queue"
    slots: int = 1
    refusal_status: int = 409
    stops_on_disconnect: bool = False
    blocks_pages: bool = False
    warmup_seconds: float = 0.0
    load_seconds: float = 0.0
    held_models: int = 1
    batch_window_seconds: float = 0.01
    error_page_status: int = 404
    dead_peer_seconds: float = 60.0

    @property
    def is_batching(self) -> bool:
        """Whether a server runs one batch at a time."""
        return issubclass(KINDS[self.kind], BatchingServer)


class Work:
    """A request on a server. `first_token` and `done` resolve to its status."""

    def __init__(self, call: Call, loop: asyncio.AbstractEventLoop) -> None:
        self.call = call
        self.remaining_seconds = call.seconds
        self.timer: asyncio.TimerHandle | None = None
        self.document: dict[str, Any] = {}
        self.is_streaming = False
        self.is_error_page = False
        self.done: asyncio.Future[int] = loop.create_future()
        self.first_token: asyncio.Future[int] = loop.create_future() if call.stream else self.done

    def begin(self, status: int) -> None:
        """Send the first token."""
        if not self.first_token.done():
            self.first_token.set_result(status)

    def end(self, status: int) -> None:
        """Complete the response."""
        if self.timer:
            self.timer.cancel()
        self.begin(status)
        if not self.done.done():
            self.done.set_result(status)


class Server:
    """Runs one request in each slot, and queues the others in order of arrival.

    Attributes:
        has_outage: whether it answers 500 because something that all servers depend on is down.
        peak_open: the most accepted requests whose clients were connected at the same time.
        starts: when each request began to run.
        finished_at: when each request ended, by its number.
        on_request: called before it takes an inference request.
        on_start: called before a request begins to run.
        on_state: each is called after a change of its state.
    """

    def __init__(self, address: str, spec: ServerSpec, speed: float = 1.0) -> None:
        self._loop = asyncio.get_running_loop()
        self._open: set[Work] = set()
        self._stranded: list[Work] = []
        self.address = address
        self.spec = spec
        self.speed = speed
        self.slots = spec.slots
        self.state = State.HEALTHY
        self.has_outage = False
        self.changed_at = -inf
        self.used_at = self._loop.time()
        self.received = self.peak_open = self.loads = 0
        self.starts: list[tuple[float, Call]] = []
        self.finished_at: dict[int, float] = {}
        self.on_request: Callable[[Server], None] = lambda _: None
        self.on_start: Callable[[Work], None] = lambda _: None
        self.on_state: list[Callable[[], None]] = []
        self._boot()

    def _boot(self) -> None:
        """Set up what a crash loses."""
        self.waiting: deque[Work] = deque()
        self.running: list[Work] = []
        self._idle_sockets: list[Work] = []
        self._is_cold = True
        self._open.clear()

    @property
    def is_up(self) -> bool:
        """Whether it accepts connections."""
        return self.state not in (State.CRASHED, State.ABSENT, State.VANISHED)

    @property
    def is_listed(self) -> bool:
        """Whether the load balancer's configuration names it."""
        return self.state not in (State.UNLISTED, State.ABSENT)

    def set_state(self, state: State) -> None:
        """Begin or end a fault."""
        was_hanging = self.state is State.HANGING
        self.state = state
        self.changed_at = self._loop.time()
        while self._stranded:
            self._loop.call_later(KEEPALIVE_INTERVAL_SECONDS, self._stranded.pop().end, RESET)
        if state in (State.CRASHED, State.VANISHED, State.ERROR_PAGE):
            for work in (*self.running, *self.waiting, *self._idle_sockets):
                self._lose(work)
            self._boot()
        if was_hanging:
            self._run([work for work in self.running if not work.timer])
        for listener in self.on_state:
            listener()

    async def get_page(self, path: str) -> tuple[int, str]:
        """Return the status and text of a page that the load balancer reads for itself."""
        if self.spec.blocks_pages and self.running:
            await asyncio.wait([self.running[0].done])
        return (200 if path == HEALTH_PATH else 404), "{}"

    def submit(self, call: Call) -> Work:
        """Take a client's request."""
        work = Work(call, self._loop)
        if self.state is State.VANISHED:
            self._lose(work)
            return work
        if self.state is State.ERROR_PAGE:
            work.is_error_page = True
            self._loop.call_later(ERROR_PAGE_SECONDS, work.end, self.spec.error_page_status)
            return work
        if call.is_poll and call.is_websocket:
            self._idle_sockets.append(work)
            work.timer = self._loop.call_later(call.seconds, work.end, 200)
            return work
        if call.is_poll:
            self._answer_poll(work)
            return work
        self.received += 1
        self.used_at = self._loop.time()
        self.on_request(self)
        if self.state is State.FAILING or self.has_outage:
            self._answer(work, 500)
        elif 400 <= call.status < 500 or not call.seconds:
            self._answer(work, call.status)
        else:
            self._accept(work)
        self._schedule()
        return work

    def disconnect(self, work: Work) -> None:
        """Note that a request's connection is no longer in use."""
        self._open.discard(work)
        if not self.spec.stops_on_disconnect or work.done.done():
            return
        if work in self.waiting:
            self.waiting.remove(work)
        elif work in self.running and self.state is not State.HANGING:
            self._abort(work)

    def _lose(self, work: Work) -> None:
        """End a request that the server will never answer, when and as its proxy would notice."""
        if self.state is not State.VANISHED:
            work.end(BAD_GATEWAY if self.state is State.ERROR_PAGE else RESET)
            return
        if work.timer:
            work.timer.cancel()
        work.timer = self._loop.call_later(self.spec.dead_peer_seconds, work.end, RESET)
        self._stranded.append(work)

    def _answer(self, work: Work, status: int) -> None:
        self._loop.call_later(INSTANT_SECONDS, work.end, status)

    def _answer_poll(self, work: Work) -> None:
        self._answer(work, 200 if work.call.path == QUICK_PATH else 404)

    def _accept(self, work: Work) -> None:
        work.is_streaming = work.call.stream and work.call.status == 200
        self.waiting.append(work)
        self._open.add(work)
        self.peak_open = max(self.peak_open, len(self._open))

    def _schedule(self) -> None:
        """React to a request's arrival or end."""
        self._start_waiting()

    def _can_start_next(self) -> bool:
        return len(self.running) < self.slots

    def _start_waiting(self) -> None:
        started = []
        while self.waiting and self._can_start_next():
            work = self.waiting.popleft()
            self._prepare(work)
            self.on_start(work)
            self.running.append(work)
            self.starts.append((self._loop.time(), work.call))
            started.append(work)
        if self.state is not State.HANGING:
            self._run(started)

    def _prepare(self, work: Work) -> None:
        """Set the time that a request would take alone on this server now."""
        if work.call.status != 200:
            work.remaining_seconds *= BAD_INPUT_SHARE
        if self.state is State.SLOW:
            work.remaining_seconds *= SLOW_FACTOR
        if self._is_cold:
            work.remaining_seconds += self.spec.warmup_seconds
            self._is_cold = False
        work.remaining_seconds /= self.speed

    def _run(self, started: Sequence[Work]) -> None:
        for work in started:
            self._finish_after(work, work.remaining_seconds)

    def _batch_factor(self) -> float:
        return 1 + (FULL_BATCH_FACTOR - 1) * len(self.running) / self.slots

    def _finish_after(self, work: Work, seconds: float) -> None:
        if work.timer:
            work.timer.cancel()
        work.timer = self._loop.call_later(seconds, self._finish, work)
        if work.call.stream:
            self._loop.call_later(min(FIRST_TOKEN_SECONDS, seconds), work.begin, 200)

    def _abort(self, work: Work) -> None:
        self._finish(work)

    def _finish(self, work: Work) -> None:
        self.running.remove(work)
        self._open.discard(work)
        self.used_at = self._loop.time()
        self.finished_at[work.call.number] = self.used_at
        work.end(work.call.status)
        self._schedule()


class RefusingServer(Server):
    """Has no queue, as Cog."""

    def _accept(self, work: Work) -> None:
        if len(self.running) >= self.slots:
            self._answer(work, self.spec.refusal_status)
        else:
            super()._accept(work)


class ParallelServer(Server):
    """Runs any number of requests at full speed."""

    def _can_start_next(self) -> bool:
        return True


class SharingServer(ParallelServer):
    """Starts a thread for each request. Beyond its slots, the threads slow each other down."""

    _progress_at = 0.0

    def _slowdown(self) -> float:
        return max(len(self.running) / self.slots, 1)

    def _record_progress(self) -> None:
        seconds = (self._loop.time() - self._progress_at) / self._slowdown()
        self._progress_at = self._loop.time()
        for work in self.running:
            work.remaining_seconds -= seconds

    def _start_waiting(self) -> None:
        self._record_progress()
        super()._start_waiting()

    def _run(self, _started: Sequence[Work]) -> None:
        slowdown = self._slowdown()
        for work in self.running:
            self._finish_after(work, work.remaining_seconds * slowdown)

    def _finish(self, work: Work) -> None:
        self._record_progress()
        super()._finish(work)


class BatchingServer(Server):
    """Collects requests for a fixed window, and runs one batch at a time, whose longest request sets its time."""

    def _schedule(self) -> None:
        self._loop.call_later(self.spec.batch_window_seconds, self._start_waiting)

    def _start_waiting(self) -> None:
        if not self.running:
            super()._start_waiting()

    def _run(self, started: Sequence[Work]) -> None:
        seconds = max((work.remaining_seconds for work in started), default=0.0) * self._batch_factor()
        for work in started:
            self._finish_after(work, seconds)

    def _abort(self, work: Work) -> None:
        """Let a batch that has started go on."""


class DynamicBatchingServer(BatchingServer):
    """Starts a full batch without waiting for the end of the window, and runs a lone request at full speed."""

    _window: asyncio.TimerHandle | None = None

    def _schedule(self) -> None:
        if self.running or not self.waiting:
            return
        if len(self.waiting) >= self.slots or not self.spec.batch_window_seconds:
            self._start_waiting()
        elif self._window is None:
            self._window = self._loop.call_later(self.spec.batch_window_seconds, self._start_waiting)

    def _start_waiting(self) -> None:
        if self._window:
            self._window.cancel()
            self._window = None
        super()._start_waiting()

    def _batch_factor(self) -> float:
        return 1 + (FULL_BATCH_FACTOR - 1) * (len(self.running) - 1) / max(self.slots - 1, 1)


class SwappingServer(Server):
    """Keeps the models that it used last. A load waits until the requests for the evicted model have ended."""

    def _boot(self) -> None:
        super()._boot()
        self._held: deque[str] = deque(maxlen=self.spec.held_models)
        self._loaded_at = -inf

    def _can_start_next(self) -> bool:
        evicts = self.waiting[0].call.model not in self._held and 0 < len(self._held) == self._held.maxlen
        is_blocked = evicts and any(work.call.model == self._held[0] for work in self.running)
        return super()._can_start_next() and not is_blocked

    def _prepare(self, work: Work) -> None:
        super()._prepare(work)
        now = self._loop.time()
        self._loaded_at = max(self._loaded_at, now) if self.running else now
        if use_model(self._held, work.call.model):
            self.loads += 1
            self._loaded_at += self.spec.load_seconds / self.speed
        work.remaining_seconds += self._loaded_at - now


def use_model(held: deque[str], model: str) -> bool:
    """Move a model to the end of a bounded LRU list, and return whether it had to be loaded."""
    is_miss = model not in held
    if not is_miss:
        held.remove(model)
    held.append(model)
    return is_miss and bool(held.maxlen)


class TaskServer(Server):
    """Answers 202 with an id, under which the client polls for the result."""

    def _boot(self) -> None:
        super()._boot()
        self._tasks: dict[str, Work] = {}
        self._random = Random(f"{self.address} {self.received}")

    def _accept(self, work: Work) -> None:
        task_id = f"{self._random.getrandbits(128):032x}"
        self._tasks[f"/tasks/{task_id}"] = task = Work(work.call, self._loop)
        self.waiting.append(task)
        work.document = {"id": task_id}
        self._answer(work, 202)

    def _answer_poll(self, work: Work) -> None:
        if task := self._tasks.get(work.call.path):
            work.document = {"status": task.done.result() if task.done.done() else None}
            self._answer(work, 200)
        else:
            super()._answer_poll(work)


class ComfyServer(TaskServer):
    """Poses as ComfyUI, which reports the length of its queue."""

    async def get_page(self, path: str) -> tuple[int, str]:
        """Serve the pages that its profile names."""
        pages = {
            "/system_stats": {"system": {"comfyui_version": "0.3"}},
            "/prompt": {"exec_info": {"queue_remaining": len(self.running) + len(self.waiting)}},
        }
        return (200, json.dumps(pages[path])) if path in pages else (404, "{}")

    def _accept(self, work: Work) -> None:
        prompt_id = f"{self._random.getrandbits(128):032x}"
        self._tasks[prompt_id] = Work(work.call, self._loop)
        self.waiting.append(self._tasks[prompt_id])
        work.document = {"prompt_id": prompt_id}
        self._answer(work, 200)

    def _answer_poll(self, work: Work) -> None:
        prompt_id = work.call.path.removeprefix("/history/")
        if (task := self._tasks.get(prompt_id)) and task.done.done():
            work.document = {prompt_id: {"outputs": {}, "status": {"status_str": "success", "completed": True}}}
        self._answer(work, 200)


class LlmServer(Server):
    """Poses as vLLM, with continuous batching and without a prefix cache."""

    async def get_page(self, path: str) -> tuple[int, str]:
        """Serve the list of models and the metrics too."""
        if path == "/v1/models":
            return 200, json.dumps({"object": "list", "data": [{"id": "m0", "owned_by": "vllm"}]})
        if path != "/metrics":
            return await super().get_page(path)
        drift = 0.0 if self.state is State.HANGING else self._loop.time() % 1 / 100
        gauges = {
            "num_requests_running": len(self.running),
            "num_requests_waiting": len(self.waiting),
            "kv_cache_usage_perc": 0.1 + drift if self.running else 0.0,
        }
        return 200, "".join(f'vllm:{name}{{engine="0"}} {value}\n' for name, value in gauges.items())

    def _run(self, started: Sequence[Work]) -> None:
        for work in started:
            self._finish_after(work, work.remaining_seconds * self._batch_factor())


KINDS: dict[str, type[Server]] = {
    "queue": Server,
    "refuse": RefusingServer,
    "batch": BatchingServer,
    "dynamic-batch": DynamicBatchingServer,
    "share": SharingServer,
    "parallel": ParallelServer,
    "swap": SwappingServer,
    "task": TaskServer,
    "comfyui": ComfyServer,
    "llm": LlmServer,
}


def build_servers(spec: ServerSpec, speeds: Iterable[float]) -> list[Server]:
    """Return a server for each speed. Their addresses are only names, on which nothing listens."""
    return [KINDS[spec.kind](f"127.0.0.{number}:8000", spec, speed) for number, speed in enumerate(speeds, 2)]
