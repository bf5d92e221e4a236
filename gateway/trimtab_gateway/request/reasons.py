"""Why a request waited, and why it got its server. `docs/requests.md` describes the values. This module is pure."""

from enum import StrEnum

MIN_PREPARATION_SECONDS = 0.1
"""Less time outside the hold queue is not reported as a wait. A lower value names the pauses of a busy machine."""


class WaitedFor(StrEnum):
    """What held a request in the gateway."""

    COLD_START = "cold_start"
    SLOT = "slot"
    CONCURRENCY_LIMIT = "concurrency_limit"
    PREFILL = "prefill"
    KV_CACHE = "kv_cache"
    LOADED_MODEL = "loaded_model"
    OWN_SERVER = "own_server"
    SPARE_CAPACITY = "spare_capacity"
    PREPARATION = "preparation"


class ChosenBy(StrEnum):
    """The rule that left only one server for a request."""

    ONLY_SERVER = "only_server"
    FOLLOW_UP = "follow_up"
    SESSION = "session"
    MODEL = "model"
    HEALTH = "health"
    ROOM = "room"
    LOADED_MODEL = "loaded_model"
    PREFIX_CACHE = "prefix_cache"
    LOAD = "load"
    RANDOM = "random"
    RETRY = "retry"
    PROXY = "proxy"


class Reasons:
    """The decisions about one request. Times are monotonic.

    Attributes:
        choices: the rule for each engine that routing has proposed. Admission may ask several times, and take any.
        waiting_for: what holds the request now.
    """

    __slots__ = ("_seconds", "_since", "choices", "waiting_for")

    def __init__(self) -> None:
        self.choices: dict[object, ChosenBy] = {}
        self.waiting_for: WaitedFor | None = None
        self._since = 0.0
        self._seconds: dict[WaitedFor, float] = {}

    def record_wait(self, cause: WaitedFor | None, now: float) -> None:
        """Note what holds the request from now on; None if nothing does."""
        if self.waiting_for is not None:
            self._seconds[self.waiting_for] = self._seconds.get(self.waiting_for, 0.0) + now - self._since
        self.waiting_for = cause
        self._since = now

    def waited_for(self, wait_seconds: float) -> WaitedFor | None:
        """Return the cause of the largest part of a wait that has ended; None if the request was not held."""
        seconds = self._seconds
        other_seconds = wait_seconds - sum(seconds.values())
        if other_seconds >= MIN_PREPARATION_SECONDS:
            seconds = {**seconds, WaitedFor.PREPARATION: other_seconds}
        return max(seconds, key=seconds.__getitem__, default=None)
