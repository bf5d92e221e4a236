"""Learns how fast each LLM server prefills compared with the others, from the times of its first tokens. Pure.

A first token is compared with what the fastest server needs for as much uncached text. A server is judged by its
faster first tokens, because the slower ones have waited in its queue. Without streams, the servers' own counters give
the pool's speed.
"""

from collections import deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from math import inf

from trimtab.balancer.shared_state import BYTES_PER_TOKEN
from trimtab_gateway.engines.reading import EngineReading

SAMPLES = 12
"""The first tokens that are kept for each server. More give a steadier estimate, which follows a change later."""
MIN_SAMPLES = 2
"""The first tokens that are needed to judge a server. Each further one is a request that a slow server may delay."""
SAMPLE_SECONDS = 1.0
"""The interval of the comparison. Two samples of a server are kept in this time, so that a burst cannot replace all."""
MIN_SAMPLE_BYTES = 1024
"""Less uncached text says little about a server's speed, because the cached part is known only in blocks."""
MIN_FLOOR_SECONDS = 0.02
"""First tokens that come this soon count as equally fast. They differ by the jitter of the network and the proxy."""
RETEST_SECONDS = 45.0
"""A slow server without a sample for this long gets a prompt that takes it a second at most."""
RETEST_DOUBLING_SECONDS = 15.0
"""That budget doubles at this interval. A longer one waits longer for a short prompt, and so delays fewer long ones."""
FORGET_SECONDS = 110.0
"""The speed of a server that has had no sample for this long is unknown again."""
DEFAULT_SECONDS_PER_BYTE = 50e-6
"""The guess before any sample, which never refuses a request: 5,000 tokens/s, as on a small data center GPU."""
BEST_SECONDS = 300.0
"""How long a server is judged by its best samples. Under overload, all recent ones may have waited for a slot."""
TOLERATED_SLOWDOWN = 1.5
"""Up to this slowdown a server counts as equally fast. With less, chance moves prompts away from their caches."""
MISS_SLOWDOWN = 4.0
"""A mostly cached prompt that is this much slower has probably been evicted, which the prefix index cannot see."""
MAX_SLOWDOWN = 8.0
"""Bounds the effect of a wrong estimate, so that every server gets requests, and new samples, under load."""

type _Sample = tuple[float, int]
"""The seconds to a first token, and the uncached bytes of its prompt."""


class Speeds:
    """The speeds of one pool's servers, by endpoint. Times are monotonic.

    Attributes:
        seconds_per_byte: the prefill time of the fastest server, by first tokens; 0 if it is unknown.
        reported_seconds_per_byte: the same by the servers' counters.
    """

    def __init__(self) -> None:
        self._samples: dict[str, deque[_Sample]] = {}
        self._best: dict[str, tuple[Sequence[_Sample], float]] = {}
        self._sampled_at: dict[str, float] = {}
        self._slowdowns: Mapping[str, float] = {}
        self._updated_at = -inf
        self._reported: deque[float] = deque(maxlen=SAMPLES)
        self.seconds_per_byte = self.reported_seconds_per_byte = 0.0

    def record_counters(self, reading: EngineReading, last: EngineReading) -> None:
        """Learn from the prefills that an engine has reported between two readings."""
        if last.prefill_tokens is None or last.prefill_seconds is None:
            return
        size_bytes = BYTES_PER_TOKEN * ((reading.prefill_tokens or 0.0) - last.prefill_tokens)
        seconds = (reading.prefill_seconds or 0.0) - last.prefill_seconds
        if size_bytes >= MIN_SAMPLE_BYTES and seconds > 0.0:
            self._reported.append(seconds / size_bytes)
            self.reported_seconds_per_byte = lower_quartile(self._reported)

    def record(self, endpoint: str, seconds: float, uncached_bytes: int, now: float, cached_bytes: int = 0) -> None:
        """Learn from the time between sending a prompt and its first token, unless a cache miss can explain it."""
        least_bytes = seconds / (MISS_SLOWDOWN * self.seconds_per_byte) if self.seconds_per_byte else 0.0
        if uncached_bytes < MIN_SAMPLE_BYTES or uncached_bytes < min(least_bytes, cached_bytes):
            return
        samples = self._samples.setdefault(endpoint, deque(maxlen=SAMPLES))
        if endpoint in self._slowdowns and self.retest_budget_seconds(endpoint, now):
            self._samples[endpoint] = samples = deque([samples[-1]], maxlen=SAMPLES)  # so that the new one decides
        if len(samples) < SAMPLES or now - self._sampled_at[endpoint] >= SAMPLE_SECONDS / 2:
            samples.append((seconds, uncached_bytes))
            self._sampled_at[endpoint] = now

    def retest_budget_seconds(self, endpoint: str, now: float) -> float:
        """Return the longest prefill with which a slow server should be tested now; 0 if no test is due."""
        overdue_seconds = min(now - self._sampled_at.get(endpoint, inf), FORGET_SECONDS) - RETEST_SECONDS
        return 0.0 if overdue_seconds < 0.0 else float(2.0 ** (overdue_seconds / RETEST_DOUBLING_SECONDS))

    def forget(self, endpoint: str) -> None:
        """Discard what is known about a server."""
        for values in (self._samples, self._best, self._sampled_at):
            values.pop(endpoint, None)
        self._updated_at = -inf

    def keep_only(self, endpoints: Collection[str]) -> None:
        """Forget all other servers."""
        for endpoint in set(self._samples).difference(endpoints):
            self.forget(endpoint)

    def slowdowns(self, now: float) -> Mapping[str, float]:
        """Return how many times slower than the fastest a server is, for those that are not tolerated."""
        if now - self._updated_at >= SAMPLE_SECONDS:
            self._expire(now)
            self._updated_at = now
            self._slowdowns = self._compare(now)
        return self._slowdowns

    def _expire(self, now: float) -> None:
        """Forget the servers that have no recent sample."""
        for endpoint in list(self._samples):
            if now - self._sampled_at[endpoint] > FORGET_SECONDS:
                self.forget(endpoint)

    def _compare(self, now: float) -> Mapping[str, float]:
        """Compute the slowdowns."""
        measured = {endpoint: samples for endpoint, samples in self._samples.items() if len(samples) >= MIN_SAMPLES}
        if not measured:
            self.seconds_per_byte = 0.0
            return {}
        # The floor stands for all that does not grow with the prompt, so that short prompts do not look slow.
        soonest = min(seconds for samples in measured.values() for seconds, _ in samples)
        floor_seconds = max(soonest, MIN_FLOOR_SECONDS)
        self.seconds_per_byte = rate = min(
            lower_quartile(seconds / size for seconds, size in samples) for samples in measured.values()
        )

        def ratio_of(samples: Iterable[_Sample]) -> float:
            return lower_quartile(seconds / max(floor_seconds, rate * size) for seconds, size in samples)

        ratios = {}
        for endpoint, samples in measured.items():
            ratio = ratio_of(samples)
            best, best_at = self._best.get(endpoint, ((), -inf))
            best_ratio = ratio_of(best) if now - best_at < BEST_SECONDS else inf
            if ratio < best_ratio and len(samples) == SAMPLES:
                self._best[endpoint] = (tuple(samples), now)
            ratios[endpoint] = min(ratio, best_ratio)
        fastest = max(min(ratios.values()), 1.0)
        return beyond_tolerance({endpoint: ratio / fastest for endpoint, ratio in ratios.items()})


def beyond_tolerance(slowdowns: Mapping[str, float]) -> Mapping[str, float]:
    """Return the slowdowns that are not tolerated, as factors for the cost."""
    return {name: tolerate(slowdown) for name, slowdown in slowdowns.items() if slowdown > TOLERATED_SLOWDOWN}


def tolerate(slowdown: float) -> float:
    """Return 1 for a tolerated slowdown and the slowdown itself for a large one, with a continuous transition."""
    if slowdown <= TOLERATED_SLOWDOWN:
        return 1.0
    return min(slowdown, (slowdown / TOLERATED_SLOWDOWN) ** 2, MAX_SLOWDOWN)


def lower_quartile(values: Iterable[float]) -> float:
    """Return the lower quartile of at least one value."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) // 4]
