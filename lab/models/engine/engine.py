"""The simulated LLM engine of the routing benchmarks and the demo, which schedules as vLLM does.

Each step gives every decoding request one token, and spends the rest of its token budget on prompts, first come first
served. A request starts when it has a slot and its context fits into the KV cache. When the answers outgrow the cache,
the newest request is preempted, and must later prefill whatever has been evicted.

Consecutive steps that only decode have durations in an arithmetic series, so they are simulated at once.
"""

from bisect import bisect, bisect_left
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from itertools import count
from math import inf
from typing import NamedTuple

from lab.models.engine.engine_profile import EngineProfile
from lab.models.servers.cache import PrefixCache
from lab.models.servers.metrics import ITL_BUCKETS, TTFT_BUCKETS, CacheMetrics, ServerMetrics

PAGE_TOKENS = 16
"""The unit in which the KV cache is allocated: vLLM's default `--block-size`."""
WAITING_WEIGHT = 4
"""How much more a waiting request counts than a running one when vLLM chooses a data-parallel rank."""


@dataclass(slots=True, eq=False)
class Request:
    """One request, and what the engine has measured of it.

    Args:
        at: arrival time.
        blocks: IDs of the prompt's whole blocks; see `PrefixCache`.
        on_tokens: called with the number of tokens so far, for the first, the last and the `reported_tokens`. It must
            not call back into the engine.
        reported_tokens: in ascending order.
        cached_tokens: input tokens that were in the prefix cache when it first started.
        first_token_at: 0 until then, like `finished_at`.
        longest_pause_seconds: the longest time between two of its tokens, once it has finished.
    """

    at: float
    input_tokens: int
    output_tokens: int
    blocks: Sequence[int] = ()
    on_tokens: Callable[[int], None] = lambda _: None
    reported_tokens: Sequence[int] = ()
    cached_tokens: int = 0
    first_token_at: float = 0.0
    finished_at: float = 0.0
    longest_pause_seconds: float = 0.0


class Gauges(NamedTuple):
    """The load at the end of the last step. As in vLLM, it leaves out the requests that arrived during that step."""

    running: int = 0
    waiting: int = 0
    kv_usage: float = 0.0


@dataclass(slots=True, eq=False)
class _Sequence:
    """A request's progress. While it decodes, `generated_tokens` stays as it was at `joined_step`."""

    request: Request
    generated_tokens: int = 0
    computed_tokens: int = 0
    pinned_blocks: int = 0
    joined_step: int | None = None
    last_token_at: float = 0.0
    scheduled_at: float | None = None

    @property
    def context_tokens(self) -> int:
        return self.request.input_tokens + self.generated_tokens


class _Batch:
    """The totals of the decoding requests, which advance without a visit to each request."""

    def __init__(self) -> None:
        self.step = 0
        self.size = 0
        self.context_tokens = 0
        self._by_page_room = [0] * PAGE_TOKENS  # requests by the free tokens in their last page
        self._slowest_steps: list[tuple[int, float]] = []  # each step that was slower than all later ones

    def add(self, context_tokens: int) -> None:
        self.size += 1
        self.context_tokens += context_tokens
        self._by_page_room[-context_tokens % PAGE_TOKENS] += 1

    def remove(self, context_tokens: int) -> None:
        self.size -= 1
        self.context_tokens -= context_tokens
        self._by_page_room[-context_tokens % PAGE_TOKENS] -= 1

    def advance(self, steps: int, last_step_seconds: float) -> int:
        """Give each request a token for each step, and return the number of pages that this takes."""
        self.step += steps
        self.context_tokens += steps * self.size
        while self._slowest_steps and self._slowest_steps[-1][1] <= last_step_seconds:
            self._slowest_steps.pop()
        self._slowest_steps.append((self.step, last_step_seconds))
        whole_pages, rest = divmod(steps, PAGE_TOKENS)
        overflowing = self._by_page_room[:rest]
        self._by_page_room = self._by_page_room[rest:] + overflowing
        return whole_pages * self.size + sum(overflowing)

    def longest_step_seconds(self, after_step: int) -> float:
        index = bisect(self._slowest_steps, (after_step, inf))
        return self._slowest_steps[index][1] if index < len(self._slowest_steps) else 0.0


class Engine:
    """One engine. Call `advance_to` with the current time before anything else.

    Attributes:
        speed: divides the step times; 0.5 is half as fast.
        on_blocks_stored: called with a prompt's blocks that are now cached, and the index of the first new one.
        on_blocks_evicted: called with blocks that have left the cache.
    """

    def __init__(self, profile: EngineProfile, *, speed: float = 1.0) -> None:
        self.profile = profile
        self.speed = speed
        self.at = 0.0
        self.on_blocks_stored: Callable[[Sequence[int], int], None] = lambda _blocks, _start: None
        self.on_blocks_evicted: Callable[[Sequence[int]], None] = lambda _: None

        self._arrived: list[_Sequence] = []
        self._deferred: list[_Sequence] = []  # arrived after the current step was planned
        self._waiting: deque[_Sequence] = deque()
        self._running: dict[Request, _Sequence] = {}  # oldest first
        self._prefilling: list[_Sequence] = []
        self._cancelled: list[Request] = []
        self._batch = _Batch()
        self._reports: list[tuple[int, int, _Sequence, int]] = []  # heap of (step, ID, sequence, tokens by then)
        self._report_ids = count()
        self._cache = PrefixCache(profile.block_tokens)
        self._unshared_tokens = 0

        self._planned_steps = 0  # up to the next event; 0 when idle
        self._started_at = 0.0
        self._first_step_seconds = 0.0
        self._step_growth_seconds = 0.0

        self.gauges = Gauges()
        self.finished = 0
        self.preemptions = 0
        self.itl_count = 0
        self.itl_seconds_sum = 0.0
        self.prefill_tokens = 0
        self.prefill_seconds_sum = 0.0
        self.cache_query_tokens = 0
        self.cache_hit_tokens = 0
        self._latency_seconds_sum = 0.0
        self._ttft_buckets = [0] * (len(TTFT_BUCKETS) + 1)
        self._itl_buckets = [0] * (len(ITL_BUCKETS) + 1)

    @property
    def queued(self) -> int:
        """The requests that are not running, without the lag of the gauges."""
        return len(self._arrived) + len(self._deferred) + len(self._waiting)

    @property
    def in_flight(self) -> int:
        """The requests that are running or queued."""
        return len(self._running) + self.queued

    @property
    def load(self) -> int:
        """The score by which vLLM chooses between data-parallel ranks."""
        return len(self._running) + WAITING_WEIGHT * self.queued

    def submit(self, request: Request) -> None:
        """Queue a request. A request that exceeds the whole cache runs alone."""
        self._arrived.append(_Sequence(request))
        if self._planned_steps:
            self._planned_steps = 1
        else:
            self._plan(self.at)

    def cancel(self, request: Request) -> None:
        """Drop a request at the end of the current step, and report no more of its tokens."""
        if self._planned_steps:
            self._cancelled.append(request)
            self._planned_steps = 1

    def advance_to(self, now: float) -> None:
        """Complete the steps that end by this time. A time in the past has no effect."""
        while self._planned_steps and self._end_of(1) <= now:
            steps = bisect(range(1, self._planned_steps + 1), now, key=self._end_of)
            ended_at = self._end_of(steps)
            self._complete(steps, ended_at)
            self._update_gauges()
            self._plan(ended_at)
            if self.profile.plans_ahead:  # vLLM has then scheduled the next step before it reports this one
                self._update_gauges()
        self.at = max(self.at, now)

    def predict_next_event(self) -> float:
        """Return the time before which no token is reported, unless a request is submitted; infinity when idle."""
        return self._end_of(self._planned_steps) if self._planned_steps else inf

    def scrape(self) -> ServerMetrics:
        """Return the metrics as of the end of the last step."""
        block_tokens = self.profile.block_tokens
        blocks = self.profile.kv_cache_tokens // block_tokens
        cache = CacheMetrics(block_tokens, blocks, self.gauges.kv_usage, self.cache_query_tokens, self.cache_hit_tokens)
        return ServerMetrics(
            at=self.at,
            running=self.gauges.running,
            waiting=self.gauges.waiting,
            finished=self.finished,
            latency_seconds_sum=self._latency_seconds_sum,
            generated_tokens=self.itl_count + sum(self._ttft_buckets),
            itl_count=self.itl_count,
            itl_seconds_sum=self.itl_seconds_sum,
            cpu_seconds=0.0,
            latency_buckets=tuple(self._ttft_buckets),
            itl_buckets=tuple(self._itl_buckets),
            cache=cache,
        )

    # The start of a step

    @property
    def _free_tokens(self) -> int:
        return self.profile.kv_cache_tokens - self._unshared_tokens - self._cache.total_pinned_tokens

    def _end_of(self, steps: int) -> float:
        return self._started_at + steps * (self._first_step_seconds + self._step_growth_seconds * (steps - 1) / 2)

    def _plan(self, now: float) -> None:
        """Schedule the next step, and those after it that differ only in their context."""
        self._take_arrivals()
        while self._free_tokens < 0 and len(self._running) > 1:
            self._preempt_newest(now)
        prefill_tokens, attention_pairs = self._schedule_prefills(now)
        batch = self._batch
        seconds = self.profile.step_seconds(batch.size, batch.context_tokens, prefill_tokens, attention_pairs)
        self._started_at = now
        self._first_step_seconds = seconds / self.speed
        self._step_growth_seconds = self.profile.context_token_seconds * batch.size / self.speed
        if self._prefilling or self._deferred:
            self._planned_steps = 1
        elif batch.size:
            pages_for_each = self._free_tokens // PAGE_TOKENS // batch.size
            self._planned_steps = min(self._reports[0][0] - batch.step, max(pages_for_each * PAGE_TOKENS, 1))
        else:
            self._planned_steps = 0

    def _take_arrivals(self) -> None:
        self._waiting += self._deferred
        self._deferred.clear()
        is_planned = self.profile.plans_ahead and (self._running or self._waiting)
        (self._deferred if is_planned else self._waiting).extend(self._arrived)
        self._arrived.clear()

    def _preempt_newest(self, now: float) -> None:
        sequence = next(reversed(self._running.values()))
        if sequence.joined_step is not None:
            sequence.last_token_at = now
        self._interrupt(sequence)
        self._waiting.appendleft(sequence)
        self.preemptions += 1

    def _schedule_prefills(self, now: float) -> tuple[int, float]:
        """Fill the step's token budget with prompts, and return their tokens and attention pairs."""
        budget = self.profile.max_step_tokens - self._batch.size
        tokens = 0
        attention_pairs = 0.0
        unfinished = self._prefilling[0] if self._prefilling else None
        while tokens < budget and (sequence := unfinished or self._start_next()):
            unfinished = None
            if sequence.scheduled_at is None:
                sequence.scheduled_at = now
            chunk = min(sequence.context_tokens - sequence.computed_tokens, budget - tokens)
            tokens += chunk
            attention_pairs += chunk * (sequence.computed_tokens + chunk / 2)
            sequence.computed_tokens += chunk
            first_new = sequence.pinned_blocks
            self._pin_blocks(sequence, sequence.computed_tokens)
            if sequence.pinned_blocks > first_new:
                self.on_blocks_stored(sequence.request.blocks[: sequence.pinned_blocks], first_new)
        return tokens, attention_pairs

    def _start_next(self) -> _Sequence | None:
        """Start the first waiting request, if there is a slot, and room for its context and its next token."""
        if not self._waiting or len(self._running) >= self.profile.slots:
            return None
        sequence = self._waiting[0]
        request = sequence.request
        needed_tokens = _round_to_pages(sequence.context_tokens + 1)
        if self._running and needed_tokens - self._cache.pinned_tokens(request.blocks) > self._free_tokens:
            return None
        self._running[request] = self._waiting.popleft()
        self._prefilling.append(sequence)
        cached_tokens = self._cache.cached_tokens(request.blocks)
        if not sequence.computed_tokens:  # it was not preempted
            request.cached_tokens = cached_tokens
        sequence.computed_tokens = min(cached_tokens, sequence.context_tokens - 1)  # the last one yields the output
        self._unshared_tokens += needed_tokens
        self._pin_blocks(sequence, cached_tokens)
        self._evict()
        return sequence

    def _pin_blocks(self, sequence: _Sequence, tokens: int) -> None:
        """Share the prompt's blocks up to this length with other requests."""
        blocks = sequence.request.blocks[sequence.pinned_blocks : tokens // self.profile.block_tokens]
        self._cache.pin(blocks)
        sequence.pinned_blocks += len(blocks)
        self._unshared_tokens -= len(blocks) * self.profile.block_tokens

    def _evict(self) -> None:
        if evicted := self._cache.evict_to_fit(self._free_tokens):
            self.on_blocks_evicted(evicted)

    # The end of a step

    def _complete(self, steps: int, now: float) -> None:
        """Hand out the tokens of some planned steps, and count them."""
        batch = self._batch
        self._record_itl((now - self._started_at) / steps, steps * batch.size)
        self._unshared_tokens += PAGE_TOKENS * batch.advance(steps, now - self._end_of(steps - 1))
        self._evict()
        while self._cancelled:
            self._drop(self._cancelled.pop())
        while self._prefilling and self._prefilling[0].computed_tokens == self._prefilling[0].context_tokens:
            self._join_batch(self._prefilling.pop(0), now)
        while self._reports and self._reports[0][0] <= batch.step:
            _, _, sequence, tokens = heappop(self._reports)
            self._report(sequence, tokens, now)

    def _update_gauges(self) -> None:
        # vLLM allocates a prompt's pages chunk by chunk, so its gauge leaves out the rest.
        reserved_tokens = sum(each.context_tokens - each.computed_tokens for each in self._prefilling)
        kv_usage = 1 - max(self._free_tokens + reserved_tokens, 0) / self.profile.kv_cache_tokens
        self.gauges = Gauges(len(self._running), len(self._waiting), kv_usage)

    def _join_batch(self, sequence: _Sequence, now: float) -> None:
        """Give a prefilled request its next token, and let it decode."""
        request = sequence.request
        if sequence.generated_tokens:
            pause_seconds = now - sequence.last_token_at
            request.longest_pause_seconds = max(request.longest_pause_seconds, pause_seconds)
            self._record_itl(pause_seconds, 1)
        else:
            request.first_token_at = now
            self._ttft_buckets[bisect_left(TTFT_BUCKETS, now - request.at)] += 1
            self.cache_query_tokens += request.input_tokens
            self.cache_hit_tokens += request.cached_tokens
        sequence.generated_tokens += 1
        sequence.joined_step = self._batch.step
        self._batch.add(sequence.context_tokens)
        self._report(sequence, sequence.generated_tokens, now)

    def _report(self, sequence: _Sequence, tokens: int, now: float) -> None:
        """Report a token if it is wanted, and finish the request or schedule its next report."""
        request = sequence.request
        if tokens >= request.output_tokens:
            self._release(sequence)
            request.finished_at = now
            self.finished += 1
            self.prefill_tokens += request.input_tokens - request.cached_tokens
            self.prefill_seconds_sum += request.first_token_at - (sequence.scheduled_at or 0.0)
            self._latency_seconds_sum += now - request.at
        else:
            index = bisect(request.reported_tokens, tokens)
            due = min((request.output_tokens, *request.reported_tokens[index : index + 1]))
            heappush(self._reports, (self._batch.step + due - tokens, next(self._report_ids), sequence, due))
        if tokens == 1 or request.finished_at or tokens in request.reported_tokens:
            request.on_tokens(tokens)

    def _record_itl(self, seconds: float, tokens: int) -> None:
        self.itl_count += tokens
        self.itl_seconds_sum += tokens * seconds
        self._itl_buckets[bisect_left(ITL_BUCKETS, seconds)] += tokens

    def _drop(self, request: Request) -> None:
        if request in self._running:
            self._interrupt(self._running[request])
        for queue in (self._arrived, self._deferred, self._waiting):
            if sequence := next((each for each in queue if each.request is request), None):
                queue.remove(sequence)

    def _interrupt(self, sequence: _Sequence) -> None:
        """Stop a request before its last token."""
        self._reports = [report for report in self._reports if report[2] is not sequence]
        heapify(self._reports)
        self._release(sequence)

    def _release(self, sequence: _Sequence) -> None:
        """Free a running request's slot and pages. Its prompt stays cached until the space is needed."""
        request = sequence.request
        del self._running[request]
        if sequence.joined_step is None:
            self._prefilling.remove(sequence)
            held_tokens = _round_to_pages(sequence.context_tokens + 1)
        else:
            sequence.generated_tokens += self._batch.step - sequence.joined_step
            step_seconds = self._batch.longest_step_seconds(after_step=sequence.joined_step)
            request.longest_pause_seconds = max(request.longest_pause_seconds, step_seconds)
            self._batch.remove(sequence.context_tokens)
            held_tokens = _round_to_pages(sequence.context_tokens)
        self._unshared_tokens -= held_tokens - sequence.pinned_blocks * self.profile.block_tokens
        self._cache.unpin(request.blocks[: sequence.pinned_blocks])
        sequence.pinned_blocks = 0
        sequence.joined_step = None


def _round_to_pages(tokens: int) -> int:
    return tokens + -tokens % PAGE_TOKENS
