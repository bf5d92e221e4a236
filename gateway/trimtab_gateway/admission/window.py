"""How much uncached text one LLM server may have without a first token. This module is pure.

The window is learned from the times of the first tokens, much as TCP learns its congestion window from delays. It is
open until the server is overloaded. From then on it is as large as keeps first tokens within one ITL target of the
fastest: a longer queue would fill the engine's steps with prefill, and so slow down all running responses.

Sizes are in permits of `PERMIT_BYTES`, and delays in ITL targets, so that no constant depends on the hardware.
"""

from __future__ import annotations

from collections import deque
from math import ceil, inf

from trimtab_gateway.engines.speed import lower_quartile

PERMIT_BYTES = 8192
"""The uncached text that takes one permit, which is the smallest window. It is about 2,048 tokens."""
MIN_PERMITS = 1 / 8
"""The step in which short prompts are counted. With more, short prompts could not share an engine step."""
OPEN_PERMITS = 64.0
"""The size at which a window starts, and from which it is open. It must hold a load that begins abruptly."""
OPEN_SLOWDOWN = 4.0
"""In an open window, a first token is timely within this many times the fastest one, plus `MARGIN_ITLS`."""
MARGIN_ITLS = 5.0
"""Delay that is put down to work outside the engine, such as a download. More lets a slow server build a long queue."""
PATIENCE_ITLS = 10.0
"""An open window closes after this long without a timely first token. Less lets a burst below capacity close it."""
GROWTH = 0.5
"""A timely first token adds this share of its prompt's permits. More finds the capacity sooner, and overshoots it."""
MAX_OVERTAKEN_SHARE = 0.08
"""The window stays open while more of the first tokens are overtaken. With less, a few slow downloads open it."""
RECENT_TOKENS = 32
"""The first tokens over which that share is averaged, and among which a fast one may be an outlier."""
IDLE_SECONDS = 30.0
"""A window that has seen no first token for this long starts over, because the overload that closed it has ended."""


class Window:
    """The window of one server at one gateway. Times are monotonic."""

    __slots__ = (
        "_changed_at",
        "_fastest_seconds",
        "_newest_sent_at",
        "_overtaken_share",
        "_permit_seconds",
        "_recent_seconds",
        "_seen_at",
        "_size",
    )

    def __init__(self) -> None:
        self._start_over()

    def _start_over(self) -> None:
        """Forget everything."""
        self._size = OPEN_PERMITS
        self._fastest_seconds = self._permit_seconds = self._seen_at = inf
        self._newest_sent_at = self._changed_at = -inf
        self._recent_seconds: deque[float] = deque(maxlen=RECENT_TOKENS)
        self._overtaken_share = 0.0

    def share_for(self, permits: float, now: float) -> float:
        """Return the part of the window that this many permits take, at most 1."""
        if now - self._seen_at > IDLE_SECONDS:
            self._start_over()
        if permits < 1.0:
            permits = MIN_PERMITS * max(ceil(permits / MIN_PERMITS), 1)
        return min(permits / int(self._size), 1.0)

    def prefill_seconds(self, permits: float) -> float:
        """Return how long a prompt takes at the server's best rate so far, without any queue; 0 if that is unknown."""
        return 0.0 if self._permit_seconds == inf else permits * self._permit_seconds

    def record_first_token(
        self,
        sent_at: float,
        now: float,
        permits: float,
        itl_seconds: float,
        *,
        was_alone: bool,
        has_waiters: bool,
        hidden_permits: float = 0.0,
        longest_seconds: float = inf,
    ) -> None:
        """Learn from the first token of a prompt of this size.

        Args:
            was_alone: whether the server had no other request without a first token, so that no queue delayed this one.
            has_waiters: whether the gateway is holding requests back.
            hidden_permits: the prompts ahead of it that are not streamed. It stands in for their first tokens.
            longest_seconds: a later first token is never timely.
        """
        seconds = now - sent_at
        margin_seconds = MARGIN_ITLS * itl_seconds
        self._seen_at = now
        self._recent_seconds.append(seconds)
        # An outlier must not set the baseline: it may be a rare prompt that needs no download.
        if seconds < self._fastest_seconds and seconds + itl_seconds >= lower_quartile(self._recent_seconds):
            self._fastest_seconds = seconds
        self._permit_seconds = min(self._permit_seconds, seconds / max(permits, 1.0))
        is_out_of_order = self._record_order(sent_at, margin_seconds)
        if is_out_of_order:
            self._size = max(self._size, OPEN_PERMITS)
        is_open = self._size >= OPEN_PERMITS
        fastest_seconds = self._fastest_seconds
        limit_seconds = OPEN_SLOWDOWN * fastest_seconds + margin_seconds if is_open else fastest_seconds + itl_seconds
        limit_seconds = min(limit_seconds, longest_seconds)
        if seconds <= limit_seconds or is_out_of_order:
            if has_waiters or not is_open:
                self._size += GROWTH * (min(max(permits, MIN_PERMITS), 1.0) + hidden_permits)
            self._changed_at = now
        elif is_open:
            if not was_alone and now - self._changed_at > PATIENCE_ITLS * itl_seconds:
                self._size = 1.0
                self._changed_at = now
        elif sent_at > self._changed_at:  # no first token was timely, and the window did not shrink, while it waited
            if self._size == 1.0:  # no window is smaller, so this is what the server takes now
                self._fastest_seconds = seconds
            self._size = max(self._size * limit_seconds / seconds, 1.0)
            self._changed_at = now

    def _record_order(self, sent_at: float, margin_seconds: float) -> bool:
        """Return whether first tokens are often overtaken, which shows that they are withheld and not queued.

        An engine prefills in order of arrival, but a parser may hold back a tool call until it is complete.
        """
        self._newest_sent_at = max(self._newest_sent_at, sent_at)
        is_overtaken = self._newest_sent_at - sent_at > margin_seconds
        self._overtaken_share += (is_overtaken - self._overtaken_share) / len(self._recent_seconds)
        return self._overtaken_share > MAX_OVERTAKEN_SHARE
