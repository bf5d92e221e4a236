"""Admits sessions, and not their requests: a prompt that is cached nowhere waits until it evicts no running session.

An engine's working set is the part of its prefix index that was used recently. The index is shared between gateways, so
this needs no session id. The idea is that of ThunderAgent (arXiv 2602.13692) and Concur (arXiv 2601.22705).
This module does no I/O.
"""

from collections import deque
from collections.abc import Sequence

from trimtab.balancer.prompt import Prompt
from trimtab_gateway.admission.waiter import Session, Waiter
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.runtime.averages import DecayingRatio

EVICTED_SESSION_SHARE = 0.9
NEW_SESSION_SHARE = 0.8
"""A session waits until the working set, with it, fits into this share of a cache. The rest lets sessions grow."""
EXPENSIVE_MISS_SHARE = 1 / 3
"""The caches are guarded only against misses that take this part of the SLO. Shorter ones cost less than the wait."""
MIN_LATER_TURN_SHARE = 0.8
"""The caches are guarded only while this share of the text is in later turns. Short sessions would only lose by it."""
MIN_HIT_SHARE = 0.5
"""And only while this share of that text is found in a cache. If sessions pause for long, no guard can keep them."""
MEMORY_SECONDS = 120.0
"""The time constant of both shares, and the longest time for which a prompt counts towards the working set."""
MIN_RECENT_SECONDS = 3.0
"""The shortest such time. The index knows the last use only to a second."""
GAP_FACTOR = 1.3
"""Between those, it is this multiple of the longer gaps between turns, so that ended sessions soon make room."""
RECENT_GAPS = 200
"""The turns from which those gaps are taken."""


class WorkingSet:
    """Follows one service's sessions. Times are monotonic."""

    def __init__(self, pool: Pool) -> None:
        self._state = pool.state
        self._later_turn_share = DecayingRatio(MEMORY_SECONDS)
        self._hit_share = DecayingRatio(MEMORY_SECONDS)
        self._later_turn_bytes = DecayingRatio(MEMORY_SECONDS)
        self._gaps: deque[float] = deque(maxlen=RECENT_GAPS)
        self._recent_seconds: float | None = None

    @property
    def session_bytes(self) -> int:
        """The mean prompt of a later turn, while the traffic consists of sessions that use the cache; otherwise 0."""
        has_sessions = self._later_turn_share.value >= MIN_LATER_TURN_SHARE and self._hit_share.value >= MIN_HIT_SHARE
        return round(self._later_turn_bytes.value) if has_sessions else 0

    def record(self, engine: Engine, prompt: Prompt, now: float, *, is_later_turn: bool) -> None:
        """Count a prompt that is about to be sent to an engine."""
        self._later_turn_share.add(prompt.size_bytes * is_later_turn, prompt.size_bytes, now)
        index = self._state.index_of(engine.stats)
        if not is_later_turn or index is None:
            return
        self._later_turn_bytes.add(prompt.size_bytes, 1.0, now)
        self._hit_share.add(index.cached_bytes(prompt.hashes), prompt.size_bytes, now)
        if (used_at := index.last_used_at(prompt.hashes)) is not None:
            self._gaps.append(now - used_at)
            self._recent_seconds = None

    def classify(self, waiter: Waiter, engine: Engine, slo_seconds: float, now: float) -> Session:
        """Return whether a request begins or continues a session, while sessions are long and a miss is expensive."""
        cheap_seconds = EXPENSIVE_MISS_SHARE * slo_seconds
        if engine.prefill_seconds(self.session_bytes, now, may_guess=False) <= cheap_seconds:
            return Session()
        if not waiter.request.is_later_turn:
            return Session(cache_share=NEW_SESSION_SHARE)
        is_expensive = engine.prefill_seconds(waiter.uncached_bytes, now) > cheap_seconds
        is_evicted = is_expensive and 1.0 - waiter.uncached_share < MIN_HIT_SHARE
        return Session(is_running=True, cache_share=EVICTED_SESSION_SHARE if is_evicted else None)

    def keep(self, engines: Sequence[Engine], waiter: Waiter, now: float) -> Sequence[Engine]:
        """Drop the engines on which a new or evicted session would evict running ones."""
        share = waiter.session.cache_share
        if waiter.prompt is None or share is None:
            return engines
        return [e for e in engines if self._has_room(e, waiter.uncached_bytes_on(e), share, now)]

    def _has_room(self, engine: Engine, added_bytes: int, share: float, now: float) -> bool:
        """Return whether a prompt fits. A nearly empty cache takes any prompt, as does one of unknown size."""
        index = self._state.index_of(engine.stats)
        if index is None or not index.is_size_known:
            return True
        used_bytes = index.bytes_used_between(now - self.window_seconds(), now)
        room_bytes = share * index.capacity_bytes
        return used_bytes + added_bytes <= room_bytes or used_bytes < room_bytes / 4

    def window_seconds(self) -> float:
        """Return how long a prompt counts towards the working set."""
        if self._recent_seconds is None:
            long_gap = sorted(self._gaps)[len(self._gaps) * 95 // 100] if self._gaps else MEMORY_SECONDS
            self._recent_seconds = min(max(GAP_FACTOR * long_gap, MIN_RECENT_SECONDS), MEMORY_SECONDS)
        return self._recent_seconds
