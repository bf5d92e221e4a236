"""What is learned about routes: their response times, ids and models. This module is pure."""

import re
from collections import deque
from functools import lru_cache
from weakref import WeakKeyDictionary

from trimtab_gateway.request.ids import is_random

MAX_ROUTES = 256
"""The routes that are remembered for one service. The oldest is forgotten, and then counts as inference again."""
MAX_ROUTE_CHARACTERS = 200
"""The part of a path that names its route."""
QUICK_SECONDS = 0.1
"""A response within this time has run no model worth a slot. Less mistakes polls on a busy machine for inference."""
QUICK_SHARE = 0.25
"""A quick route also takes at most this part of a slower one's time, or two fast models would be told apart."""
SAMPLES = 8
"""The response times that are kept. A quarter of them may be slow, as when a poll meets a blocked event loop."""
MAX_CACHE_HITS = 100
"""The quick responses in a row after which a route that has run the model may be a poll. More prolongs a mistake."""
SEARCH_BURST = 1000.0
"""The requests of a route that are searched for ids before one has returned. A larger backlog of tasks loses ids."""
SEARCHES_PER_SECOND = 2.0
"""The rate at which that budget refills. More costs CPU time on routes whose ids never return."""
SEARCHES_WITHOUT_IDS = 20.0
"""What is left of that budget while a route's responses have no id. Less misses a burst of requests that have one."""
MODEL_READ_BURST = 1000.0
"""The bodies of a route that are read after its model has changed. Less misses a model that is rarely named."""
MODEL_READS_PER_SECOND = 10.0
"""The rate at which that budget refills. More costs CPU time on routes that always name the same model."""
NAMELESS_READS = 3.0
NAMELESS_READS_PER_SECOND = 0.1
"""The budget and its rate while a route's bodies have named no model. Less notices the first one later."""

_VARIABLE_SEGMENT = re.compile(r"\d+|.*\.\w{1,5}")


class ModelSampler:
    """Decides which of a route's bodies are read only to find their model."""

    def __init__(self) -> None:
        self._last_model: str | None = None  # empty while only bodies without one have been read
        self._reads_left = MODEL_READ_BURST
        self._read_at = 0.0

    def take_read(self, now: float, *, swaps_models: bool) -> bool:
        """Spend a part of the budget, and return whether to read a body."""
        is_nameless = self._last_model == ""
        rate = NAMELESS_READS_PER_SECOND if is_nameless else MODEL_READS_PER_SECOND
        limit = NAMELESS_READS if is_nameless else MODEL_READ_BURST
        self._reads_left = min(self._reads_left + rate * (now - self._read_at), limit)
        self._read_at = now
        if self._reads_left < 1.0:
            return swaps_models and not is_nameless
        self._reads_left -= 1.0
        return True

    def record(self, model: str) -> None:
        """Learn from a body, which may have named no model."""
        if model and model != self._last_model:
            self._reads_left = MODEL_READ_BURST
        self._last_model = model or self._last_model or ""


class RouteHistory:
    """One method and path. Times are monotonic.

    Attributes:
        seconds: the upper quartile of its response times; None before the first response.
        has_state: whether an id that it issued has returned, or it has had such an id.
        is_polled: whether such an id has returned in a GET, unlike that of an upload or a conversation.
        starts_task: whether its last response only accepted the work.
        has_accepted_task: whether a response has ever said so, with the status 202.
    """

    def __init__(self, name: str) -> None:
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._searches_left = SEARCH_BURST
        self._searched_at = 0.0
        self._has_issued_ids = False
        self._slow_since: WeakKeyDictionary[object, float] = WeakKeyDictionary()
        self._cache_hits_left = 0
        self.name = name
        self.seconds: float | None = None
        self.has_state = self.is_polled = self.starts_task = self.has_accepted_task = False
        self.model_sampler = ModelSampler()

    @property
    def is_quick(self) -> bool:
        """Whether it is known to answer at once."""
        return self.seconds is not None and self.seconds < QUICK_SECONDS and not self._cache_hits_left

    @property
    def is_slow(self) -> bool:
        """Whether more than one response has shown that it takes time."""
        return len(self._samples) > 1 and not self.is_quick

    def record_response(self, seconds: float) -> None:
        """Learn from a successful response."""
        self._samples.append(seconds)
        self.seconds = sorted(self._samples)[-1 - len(self._samples) // 4]
        self._cache_hits_left = max(self._cache_hits_left - 1, 0)

    def record_slot_use(self, server: object, started_at: float, now: float) -> None:
        """Learn from a success that had a stated slot, and so has not waited behind other work.

        A route that is slow twice in a row on one server is not warming up: it runs the model.
        """
        if now - started_at < QUICK_SECONDS:
            self._slow_since.pop(server, None)
        elif self._slow_since.setdefault(server, now) <= started_at or self._cache_hits_left:
            self._cache_hits_left = MAX_CACHE_HITS

    def record_search(self, *, has_ids: bool) -> None:
        """Give the whole budget only to a route whose responses have had an id."""
        if not self._has_issued_ids:
            self._has_issued_ids = has_ids
            self._searches_left = SEARCH_BURST if has_ids else min(self._searches_left, SEARCHES_WITHOUT_IDS)

    def take_search(self, now: float) -> bool:
        """Spend a part of the budget, and return whether a request and its response should be searched for ids."""
        self._searches_left = min(self._searches_left + SEARCHES_PER_SECOND * (now - self._searched_at), SEARCH_BURST)
        self._searched_at = now
        if self._searches_left < 1.0:
            return self.has_state
        self._searches_left -= 1.0
        return True


class RouteHistories:
    """One service's routes. Those that a profile lists use only `model_sampler`.

    Attributes:
        has_other_work: whether there is inference besides quick GETs. If not, those are what runs the model.
    """

    def __init__(self) -> None:
        self._by_name: dict[str, RouteHistory] = {}
        self._slowest: RouteHistory | None = None
        self._quick_streak = 0
        self.has_other_work = False

    def of_request(self, method: str, path: str) -> RouteHistory:
        """Return the history of a request's route."""
        return self.named(_route_name(method, path[:MAX_ROUTE_CHARACTERS]))

    def named(self, name: str) -> RouteHistory:
        """Return a route's history, which is blank if the route is new."""
        history = self._by_name.get(name)
        if history is None:
            history = self._by_name[name] = RouteHistory(name)
            if len(self._by_name) > MAX_ROUTES:
                del self._by_name[min(self._by_name, key=lambda each: self._by_name[each].has_state)]
        return history

    def record_response(self, history: RouteHistory, seconds: float) -> None:
        """Learn from a successful response."""
        history.record_response(seconds)
        self._quick_streak = self._quick_streak + 1 if history.is_quick else 0
        if not history.is_quick:
            self._slowest = history
        elif self._quick_streak >= MAX_CACHE_HITS and self._slowest and not self._slowest.is_slow:
            self._slowest = None  # its only slow response was a warm-up

    def is_minor(self, history: RouteHistory) -> bool:
        """Return whether a route is so much quicker than another that its time says nothing about the model."""
        slow_seconds = (self._slowest and self._slowest.seconds) or 0.0
        return history.is_quick and (history.seconds or 0.0) < QUICK_SHARE * slow_seconds

    def is_poll(self, history: RouteHistory) -> bool:
        """Return whether a GET route only reads."""
        return history.is_quick and (self.has_other_work or self.is_minor(history))


@lru_cache(maxsize=1024)
def _route_name(method: str, path: str) -> str:
    """Return a method and a path, with `*` for each id, number and file name."""
    segments = ("*" if _VARIABLE_SEGMENT.fullmatch(each) or is_random(each) else each for each in path.split("/"))
    return f"{method} {'/'.join(segments) or '/'}"
