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

PREFILL_CHUNK_TOKENS = 2048.0
"""Prompt tokens that one step takes at the most: vLLM's max_num_batched_tokens."""
LONG_PROMPT_FACTOR = 2.5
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
class ServerProfile:
    """One kind of server, what its service is asked, and its SLO.

    Args:
        step_curve: (answers at once, seconds of a step), from one answer on; straight in between.
        knee: (requests/s, requests inside) under which it just keeps the SLO for 95 % of the requests.
        prompt, answer: mean tokens of a request; no prompt for a web server.
        long_prompt_interval: between these instants, prompts are `LONG_PROMPT_FACTOR` times as long.
        output_sigma: of the lengths of answers, as a logarithm.
        prefill_seconds_per_token: seconds of computing.
        max_batch_size: answers at once, at the most.
        most: requests inside from which others are refused, as with TGI's `--max-concurrent-requests`.
        kv_cache_tokens: tokens that fit into the KV cache.
        cpu_cores: that answers keep busy, one each; 0 where CPU says nothing.
        ttft, itl, latency: the SLO, seconds; by default that of `policies/vllm.yaml`. Without `ttft` the histogram is of whole answers.
    """

    step_curve: Sequence[tuple[int, float]]
    knee: tuple[float, float]
    input_tokens: float
    output_tokens: float
    output_sigma: float = 0.86
    long_prompt_interval: tuple[float, float] = (0.0, 0.0)
    prefill_seconds_per_token: float = 0.0
    max_batch_size: int = 256
    max_in_flight: float = inf
    kv_cache_tokens: float = 1e9
    cpu_cores: int = 0
    ttft_slo_seconds: float = 2.0
    itl_slo_seconds: float = 0.1
    latency_slo_seconds: float = inf
    step_seconds: tuple[float, ...] = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "step_seconds", tuple(self._step(max(n, 1)) for n in range(self.max_batch_size + 1)))

    def _step(self, answers: int) -> float:
        index = min(max(bisect_left(self.step_curve, (answers, 0.0)), 1), len(self.step_curve) - 1)
        (low, least), (high, most) = self.step_curve[index - 1 : index + 1]
        return least + (most - least) * (answers - low) / (high - low)


@dataclass(slots=True)
class Request:
    """One request that came `at` an instant. `left`: tokens of its answer that are not written yet."""

    at: float
    input_tokens: float
    output_tokens: float
    remaining_tokens: float
    first_token_at: float = 0.0


@dataclass(frozen=True, slots=True)
class ServerMetrics:
    """What the server shows at `/metrics`: gauges and counters."""

    at: float
    running: int
    waiting: int
    finished: int
    latency_seconds_sum: float
    generated_tokens: float
    itl_seconds_sum: float
    cpu_seconds: float
    latency_buckets: tuple[int, ...]
    itl_buckets: tuple[float, ...]
    rejected: int = 0


def format_vllm_metrics(scrape: ServerMetrics, labels: str) -> Iterator[tuple[str, str]]:
    """As vLLM writes it: the name of each metric, and a line of it."""
    for name, value in (
        ("vllm:num_requests_running", scrape.running),
        ("vllm:num_requests_waiting", scrape.waiting),
        ("vllm:generation_tokens_total", scrape.generated_tokens),
        ("vllm:inter_token_latency_seconds_sum", scrape.itl_seconds_sum),
        ("vllm:inter_token_latency_seconds_count", scrape.generated_tokens),
        ("vllm:e2e_request_latency_seconds_count", scrape.finished),
        ("vllm:e2e_request_latency_seconds_sum", scrape.latency_seconds_sum),
    ):
        yield name, f"{name}{{{labels}}} {value}"
    for name, bounds, counts in (
        ("vllm:time_to_first_token_seconds_bucket", TTFT_BUCKETS, scrape.latency_buckets),
        ("vllm:inter_token_latency_seconds_bucket", ITL_BUCKETS, scrape.itl_buckets),
    ):
        for bound, total in zip((*bounds, "+Inf"), accumulate(counts), strict=True):
            yield name, f'{name}{{{labels},le="{bound}"}} {total:.0f}'


class Server:
    """One server, brought up to date by `advance_to`. `clock` counts its steps; `missed` the requests over the SLO."""

    __slots__ = ("_done_at", "at", "batch", "chunk", "clock", "cpu_seconds", "finished", "generated_tokens", "itl_buckets", "itl_seconds_sum", "kind", "kv_cache_used", "latency_buckets", "latency_seconds_sum", "next_event_at", "prefilling", "queue", "rejected", "slo_violations")  # fmt: skip

    def __init__(self, kind: ServerProfile, at: float) -> None:
        self.kind, self.at, self.slo_violations, self.rejected = kind, at, 0, 0
        self.next_event_at = inf
        """When anything changes inside, if nothing comes: until then it need not be brought up to date."""
        self.clock = self.kv_cache_used = self.chunk = self._done_at = 0.0
        self.batch: list[tuple[float, float, Request]] = []
        """(step of the last token, step of the first one, request): a heap."""
        self.queue: deque[Request] = deque()
        self.prefilling: Request | None = None
        """The one whose prompt is read now."""
        self.finished, self.latency_seconds_sum, self.generated_tokens, self.itl_seconds_sum, self.cpu_seconds = (
            0,
            0.0,
            0.0,
            0.0,
            0.0,
        )
        self.latency_buckets, self.itl_buckets = [0] * (len(TTFT_BUCKETS) + 1), [0.0] * (len(ITL_BUCKETS) + 1)

    @property
    def in_flight(self) -> int:
        """Requests that run and wait."""
        return len(self.batch) + len(self.queue) + (self.prefilling is not None)

    @property
    def overdue(self) -> int:
        """Requests inside that are over the SLO already, as they still wait for their first token."""
        kind = self.kind
        waiting = sum(
            self.at - r.at > kind.ttft_slo_seconds for r in (*self.queue, self.prefilling) if r and not r.first_token_at
        )
        return waiting + sum(self.at - r.at > kind.latency_slo_seconds for _, _, r in self.batch)

    def submit(self, request: Request) -> None:
        """A request that arrives now."""
        self.next_event_at = self.at
        if self.in_flight >= self.kind.max_in_flight:
            self.rejected += 1
            self.slo_violations += 1
        elif self.kind.input_tokens:
            self.queue.append(request)
            if self.prefilling is None:
                self._admit()
        else:
            request.first_token_at = request.at
            heappush(self.batch, (self.clock + request.remaining_tokens, self.clock, request))

    def advance_to(self, now: float) -> None:
        """Up to that instant."""
        if now <= self.at:
            return
        answers, kind, clock, at, ends = self.batch, self.kind, self.clock, self.at, inf
        while at < now:
            ends, running = inf, len(answers)
            if self.prefilling is not None:
                step, event = kind.step_seconds[min(running, kind.max_batch_size)] + self.chunk, self._done_at
            elif running:
                step, event = kind.step_seconds[min(running, kind.max_batch_size)], inf
            else:
                break
            if running:
                event = min(event, answers[0][0])
            if running > 1:  # one alone has the whole cache, and more if it must
                event = min(event, clock + max(kind.kv_cache_tokens - self.kv_cache_used, 0.0) / running)
            ends = at + (event - clock) * step
            passed = event - clock if ends <= now else (now - at) / step
            if running:
                tokens = running * passed
                self.kv_cache_used += tokens
                self.generated_tokens += tokens
                self.itl_seconds_sum += tokens * step
                self.itl_buckets[bisect_left(ITL_BUCKETS, step)] += tokens
                self.cpu_seconds += passed * step * min(running, kind.cpu_cores)
            if ends > now:
                clock += passed
                break
            clock = self.clock = event
            at = ends
            self._event(clock, at)
        self.clock, self.at, self.next_event_at = clock, now, max(now, ends)

    def _event(self, clock: float, at: float) -> None:
        answers, kind = self.batch, self.kind
        if self.prefilling is not None and clock >= self._done_at:
            request, self.prefilling = self.prefilling, None
            if not request.first_token_at:
                request.first_token_at = at
                if kind.ttft_slo_seconds < inf:
                    self.latency_buckets[bisect_left(TTFT_BUCKETS, at - request.at)] += 1
            heappush(answers, (clock + request.remaining_tokens, clock, request))
        while answers and answers[0][0] <= clock:
            last, first, request = heappop(answers)
            took = at - request.at
            self.kv_cache_used -= request.input_tokens + last - first
            self.finished += 1
            self.latency_seconds_sum += took
            over = (
                request.first_token_at - request.at > kind.ttft_slo_seconds
                or at - request.first_token_at > kind.itl_slo_seconds * request.output_tokens
            )
            self.slo_violations += over or took > kind.latency_slo_seconds
            if kind.ttft_slo_seconds == inf:
                self.latency_buckets[bisect_left(TTFT_BUCKETS, took)] += 1
        if len(answers) > 1 and self.kv_cache_used >= kind.kv_cache_tokens - 1e-6:
            last, first, request = answers.pop(max(range(len(answers)), key=lambda n: answers[n][1]))
            heapify(answers)
            self.kv_cache_used -= request.input_tokens + clock - first
            request.input_tokens += clock - first  # to be computed anew
            request.remaining_tokens = last - clock
            self.queue.appendleft(request)
        elif self.prefilling is None:
            self._admit()

    def _admit(self) -> None:
        """The next prompt, if there is a slot and room."""
        if not self.queue or len(self.batch) >= self.kind.max_batch_size:
            return
        request = self.queue[0]
        if self.kv_cache_used + request.input_tokens > self.kind.kv_cache_tokens and self.batch:
            return
        self.prefilling = self.queue.popleft()
        self.kv_cache_used += request.input_tokens
        self.chunk = min(request.input_tokens, PREFILL_CHUNK_TOKENS) * self.kind.prefill_seconds_per_token
        self._done_at = self.clock + max(request.input_tokens / PREFILL_CHUNK_TOKENS, 1.0)

    def scrape(self) -> ServerMetrics:
        """Its metrics now."""
        running = len(self.batch) + (self.prefilling is not None)
        return ServerMetrics(
            self.at, running, len(self.queue), self.finished, self.latency_seconds_sum, self.generated_tokens, self.itl_seconds_sum,
            self.cpu_seconds, tuple(self.latency_buckets), tuple(self.itl_buckets), self.rejected,
        )  # fmt: skip
