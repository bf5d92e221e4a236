"""How large a server's batches on one route may be, and how long they may take. Times are monotonic."""

from math import ceil, inf

MIN_MEMBERS = 2
GROWTH = 1.05
"""A success raises the limit by this factor, and a failure halves it. More repeats a server's refusals more often."""
MIN_PAUSE_SECONDS = 0.5
"""The first pause after the smallest batch has failed. It is short, since one bad input may be the cause."""
PAUSE_CALLS = 10.0
"""A pause also lasts as long as this many of the failed batch, which bounds the share of the time for trials."""
PAUSE_GROWTH = 4.0
MAX_PAUSE_SECONDS = 300.0
"""The interval of trials on a server that fails all batches. Each costs its members the time of one call."""
MIN_TIMEOUT_SECONDS = 10.0
MAX_TIMEOUT_SECONDS = 3600.0
"""As Envoy's for any response. It applies until the server has answered a request."""
TIMEOUT_FACTOR = 5.0
"""An input may take this many times as long as recent ones. More keeps the members longer on a server that hangs."""
SECONDS_DECAY = 0.8
"""How much of a slow batch's time is remembered after each further one."""


class BatchLimit:
    """What one server's batches have shown."""

    def __init__(self) -> None:
        self._inputs = inf
        self._has_just_failed = False
        self._pause_seconds = 0.0
        self._paused_until = -inf
        self._input_seconds = 0.0

    def timeout_seconds(self, inputs: int, call_seconds: float | None) -> float:
        """Return how long a batch may take before its members go alone, given the server's usual time for a call."""
        input_seconds = (
            max(self._input_seconds, (call_seconds or 0.0) / inputs) if self._has_succeeded else call_seconds
        )
        return min(max(TIMEOUT_FACTOR * inputs * (input_seconds or inf), MIN_TIMEOUT_SECONDS), MAX_TIMEOUT_SECONDS)

    def max_inputs(self, input_limit: int, now: float) -> float:
        """Return the most inputs of the next batch; 0 during a pause."""
        return 0.0 if now < self._paused_until else min(self._inputs, input_limit)

    def record_success(self, inputs: int, seconds: float) -> None:
        """Let the limit grow, unless the batch was too small to test it."""
        self._input_seconds = max(seconds / inputs, SECONDS_DECAY * self._input_seconds)
        self._has_just_failed = False
        self._pause_seconds = 0.0
        if 2 * inputs >= self._inputs:
            self._inputs *= GROWTH

    def record_failure(self, inputs: int, members: int, seconds: float, now: float) -> None:
        """Halve the limit. After two failures in a row, try the smallest batch, and pause if that fails too."""
        if self._has_succeeded:
            self._input_seconds = max(seconds / inputs, self._input_seconds)
        smallest_inputs = ceil(MIN_MEMBERS * inputs / members)
        self._inputs = smallest_inputs if self._has_just_failed else max(inputs / 2, smallest_inputs)
        self._has_just_failed = True
        if members <= MIN_MEMBERS:
            grown_seconds = min(PAUSE_GROWTH * self._pause_seconds, MAX_PAUSE_SECONDS)
            self._pause_seconds = max(grown_seconds, PAUSE_CALLS * seconds, MIN_PAUSE_SECONDS)
            self._paused_until = now + self._pause_seconds

    @property
    def _has_succeeded(self) -> bool:
        return self._input_seconds > 0.0
