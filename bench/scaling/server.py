"""A server that answers requests, each of them simulated.

An LLM server works as vLLM does: in engine steps, each of which gives every running answer one token. Requests wait for a slot and for room in
the KV cache, are prefilled in chunks that lengthen the steps, and leave when their answer is written. A cache that overflows sends the youngest
answer back to the queue. A web server has no prompts, and its steps are shares of its processors.

Between two such events nothing changes, so time goes from event to event, however many tokens lie in between.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from heapq import heapify, heappop, heappush
from itertools import accumulate
from math import inf

CHUNK = 2048.0
"""Prompt tokens that one step takes at the most: vLLM's max_num_batched_tokens."""
LONGER = 2.5
TTFT_BUCKETS = (0.001, 0.005, 0.01, 0.02, 0.04, 0.06, 0.08, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0, 20.0, 40.0, 80.0, 160.0, 640.0, 2560.0)  # fmt: skip
ITL_BUCKETS = (
    0.01,
    0.025,
    0.05,
    0.075,
    0.1,
    0.15,
    0.2,
    0.3,
    0.4,
    0.5,
    0.75,
    1.0,
    2.5,
    5.0,
    7.5,
    10.0,
    20.0,
    40.0,
    80.0,
)
"""Those of vLLM's histograms; whole answers are counted in those of the time to the first token."""


@dataclass(frozen=True)
class Kind:
    """One kind of server, what its service is asked, and its SLO.

    Args:
        curve: (answers at once, seconds of a step), from one answer on; straight in between.
        knee: (requests/s, requests inside) under which it just keeps the SLO for 95 % of the requests.
        prompt, answer: mean tokens of a request; no prompt for a web server.
        longer: between these instants, prompts are `LONGER` times as long.
        spread: of the lengths of answers, as a logarithm.
        prompt_token: seconds of computing.
        slots: answers at once, at the most.
        most: requests inside from which others are refused, as with TGI's `--max-concurrent-requests`.
        cache: tokens that fit into the KV cache.
        cores: that answers keep busy, one each; 0 where CPU says nothing.
        ttft, itl, latency: the SLO, seconds; by default that of `policies/vllm.yaml`. Without `ttft` the histogram is of whole answers.
    """

    curve: Sequence[tuple[int, float]]
    knee: tuple[float, float]
    prompt: float
    answer: float
    spread: float = 0.86
    longer: tuple[float, float] = (0.0, 0.0)
    prompt_token: float = 0.0
    slots: int = 256
    most: float = inf
    cache: float = 1e9
    cores: int = 0
    ttft: float = 2.0
    itl: float = 0.1
    latency: float = inf
    steps: tuple[float, ...] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "steps", tuple(self._step(max(n, 1)) for n in range(self.slots + 1)))

    def _step(self, answers: int) -> float:
        index = min(max(bisect_left(self.curve, (answers, 0.0)), 1), len(self.curve) - 1)
        (low, least), (high, most) = self.curve[index - 1 : index + 1]
        return least + (most - least) * (answers - low) / (high - low)


@dataclass(slots=True)
class Request:
    """One request that came `at` an instant. `left`: tokens of its answer that are not written yet."""

    at: float
    prompt: float
    answer: float
    left: float
    first_at: float = 0.0


@dataclass(frozen=True, slots=True)
class Scrape:
    """What the server shows at `/metrics`: gauges and counters."""

    at: float
    running: int
    waiting: int
    finished: int
    seconds: float
    tokens: float
    token_seconds: float
    cpu_seconds: float
    times: tuple[int, ...]
    itl: tuple[float, ...]
    refused: int = 0


def exposed(scrape: Scrape, labels: str) -> Iterator[tuple[str, str]]:
    """As vLLM writes it: the name of each metric, and a line of it."""
    for name, value in (
        ("vllm:num_requests_running", scrape.running),
        ("vllm:num_requests_waiting", scrape.waiting),
        ("vllm:generation_tokens_total", scrape.tokens),
        ("vllm:inter_token_latency_seconds_sum", scrape.token_seconds),
        ("vllm:inter_token_latency_seconds_count", scrape.tokens),
        ("vllm:e2e_request_latency_seconds_count", scrape.finished),
        ("vllm:e2e_request_latency_seconds_sum", scrape.seconds),
    ):
        yield name, f"{name}{{{labels}}} {value}"
    for name, bounds, counts in (
        ("vllm:time_to_first_token_seconds_bucket", TTFT_BUCKETS, scrape.times),
        ("vllm:inter_token_latency_seconds_bucket", ITL_BUCKETS, scrape.itl),
    ):
        for bound, total in zip((*bounds, "+Inf"), accumulate(counts), strict=True):
            yield name, f'{name}{{{labels},le="{bound}"}} {total:.0f}'


class Server:
    """One server, brought up to date by `to`. `clock` counts its steps; `missed` the requests over the SLO."""

    __slots__ = ("_done_at", "_first", "_waiting", "answers", "at", "chunk", "clock", "cpu_seconds", "finished", "itl", "kind", "missed", "next_at", "refused", "seconds", "times", "token_seconds", "tokens", "used")  # fmt: skip

    def __init__(self, kind: Kind, at: float) -> None:
        self.kind, self.at, self.missed, self.refused = kind, at, 0, 0
        self.next_at = inf
        """When anything changes inside, if nothing comes: until then it need not be brought up to date."""
        self.clock = self.used = self.chunk = self._done_at = 0.0
        self.answers: list[tuple[float, float, Request]] = []
        """(step of the last token, step of the first one, request): a heap."""
        self._waiting: deque[Request] = deque()
        self._first: Request | None = None
        """The one whose prompt is read now."""
        self.finished, self.seconds, self.tokens, self.token_seconds, self.cpu_seconds = 0, 0.0, 0.0, 0.0, 0.0
        self.times, self.itl = [0] * (len(TTFT_BUCKETS) + 1), [0.0] * (len(ITL_BUCKETS) + 1)

    @property
    def inside(self) -> int:
        """Requests that run and wait."""
        return len(self.answers) + len(self._waiting) + (self._first is not None)

    @property
    def late(self) -> int:
        """Requests inside that are over the SLO already, as they still wait for their first token."""
        kind = self.kind
        waiting = sum(self.at - r.at > kind.ttft for r in (*self._waiting, self._first) if r and not r.first_at)
        return waiting + sum(self.at - r.at > kind.latency for _, _, r in self.answers)

    def add(self, request: Request) -> None:
        """A request that arrives now."""
        self.next_at = self.at
        if self.inside >= self.kind.most:
            self.refused += 1
            self.missed += 1
        elif self.kind.prompt:
            self._waiting.append(request)
            if self._first is None:
                self._admit()
        else:
            request.first_at = request.at
            heappush(self.answers, (self.clock + request.left, self.clock, request))

    def to(self, now: float) -> None:
        """Up to that instant."""
        if now <= self.at:
            return
        answers, kind, clock, at, ends = self.answers, self.kind, self.clock, self.at, inf
        while at < now:
            ends, running = inf, len(answers)
            if self._first is not None:
                step, event = kind.steps[min(running, kind.slots)] + self.chunk, self._done_at
            elif running:
                step, event = kind.steps[min(running, kind.slots)], inf
            else:
                break
            if running:
                event = min(event, answers[0][0])
            if running > 1:  # one alone has the whole cache, and more if it must
                event = min(event, clock + max(kind.cache - self.used, 0.0) / running)
            ends = at + (event - clock) * step
            passed = event - clock if ends <= now else (now - at) / step
            if running:
                tokens = running * passed
                self.used += tokens
                self.tokens += tokens
                self.token_seconds += tokens * step
                self.itl[bisect_left(ITL_BUCKETS, step)] += tokens
                self.cpu_seconds += passed * step * min(running, kind.cores)
            if ends > now:
                clock += passed
                break
            clock = self.clock = event
            at = ends
            self._event(clock, at)
        self.clock, self.at, self.next_at = clock, now, max(now, ends)

    def _event(self, clock: float, at: float) -> None:
        answers, kind = self.answers, self.kind
        if self._first is not None and clock >= self._done_at:
            request, self._first = self._first, None
            if not request.first_at:
                request.first_at = at
                if kind.ttft < inf:
                    self.times[bisect_left(TTFT_BUCKETS, at - request.at)] += 1
            heappush(answers, (clock + request.left, clock, request))
        while answers and answers[0][0] <= clock:
            last, first, request = heappop(answers)
            took = at - request.at
            self.used -= request.prompt + last - first
            self.finished += 1
            self.seconds += took
            over = request.first_at - request.at > kind.ttft or at - request.first_at > kind.itl * request.answer
            self.missed += over or took > kind.latency
            if kind.ttft == inf:
                self.times[bisect_left(TTFT_BUCKETS, took)] += 1
        if len(answers) > 1 and self.used >= kind.cache - 1e-6:
            last, first, request = answers.pop(max(range(len(answers)), key=lambda n: answers[n][1]))
            heapify(answers)
            self.used -= request.prompt + clock - first
            request.prompt += clock - first  # to be computed anew
            request.left = last - clock
            self._waiting.appendleft(request)
        elif self._first is None:
            self._admit()

    def _admit(self) -> None:
        """The next prompt, if there is a slot and room."""
        if not self._waiting or len(self.answers) >= self.kind.slots:
            return
        request = self._waiting[0]
        if self.used + request.prompt > self.kind.cache and self.answers:
            return
        self._first = self._waiting.popleft()
        self.used += request.prompt
        self.chunk = min(request.prompt, CHUNK) * self.kind.prompt_token
        self._done_at = self.clock + max(request.prompt / CHUNK, 1.0)

    def scrape(self) -> Scrape:
        """Its metrics now."""
        running = len(self.answers) + (self._first is not None)
        return Scrape(
            self.at, running, len(self._waiting), self.finished, self.seconds, self.tokens, self.token_seconds,
            self.cpu_seconds, tuple(self.times), tuple(self.itl), self.refused,
        )  # fmt: skip
