"""The models that one server holds in memory: by its own report, or else by what it ran last. This module is pure."""

from collections import Counter, deque
from dataclasses import dataclass
from itertools import islice
from math import inf
from operator import itemgetter
from statistics import fmean

from trimtab_gateway.capacity.learner import JITTER_SECONDS
from trimtab_gateway.engines.load_time import MAX_DISTANCE, MAX_MODELS, LoadTime
from trimtab_gateway.engines.predictions import SPEED_SAMPLES
from trimtab_gateway.engines.reading import Reading

EVICTION_SECONDS = 60.0
"""A model that leaves this soon after its use and another's load was evicted. Ollama keeps an idle one for 300 s."""
QUEUE_FACTOR = 1.3
"""A server has a queue if requests take this much longer behind others. Less takes noise for one."""
MIN_REMAINING_SHARE = 0.3
"""A running request is expected to need at least this part of its usual time, since times vary."""


@dataclass(slots=True, eq=False)
class ModelUse:
    """One request on a server.

    Attributes:
        distance: its reuse distance; see `load_time`.
        has_waited: whether it found the server's slots taken, or a model being loaded.
        was_overtaken: whether a later request for another model has ended before it.
    """

    model: str
    distance: int
    sent_at: float
    is_load: bool
    has_waited: bool
    was_overtaken: bool = False


class ModelCache:
    """One server's models. Times are monotonic.

    Attributes:
        reported: those in memory by its last reading and later responses; None if it does not report them.
        used_at: when it last finished a request for each model, oldest first.
        sent_at: when this gateway has sent it each of the last few models.
        loads: the loads that this gateway's requests have caused, and `load_seconds` their estimated time.
    """

    def __init__(self, load_time: LoadTime) -> None:
        self._load_time = load_time
        self._uses: dict[ModelUse, None] = {}
        self._in_use: Counter[str] = Counter()  # the most recently sent is last
        self._loading: set[ModelUse] = set()
        self._latencies: list[deque[float]] = [deque(maxlen=SPEED_SAMPLES), deque(maxlen=SPEED_SAMPLES)]
        self._reported_size = inf
        self._runs_models_together = self._load_ends_requests = False
        self._progressed_at = self._loaded_at = -inf
        self.reported: frozenset[str] | None = None
        self.used_at: dict[str, float] = {}
        self.sent_at: dict[str, float] = {}
        self.loads = 0
        self.load_seconds = 0.0

    @property
    def swaps(self) -> bool:
        """Whether it is known to load models on demand."""
        return self.reported is not None or self._load_time.seconds is not None

    @property
    def size(self) -> float:
        """How many models it can hold; infinity if it reports them, and has not evicted one."""
        return self._load_time.models_per_server if self.reported is None else self._reported_size

    @property
    def held(self) -> list[str]:
        """The models that it will hold once its requests have started, most recently used first."""
        models = self._by_recency()
        if self.reported is not None:
            known = [model for model in models if model in self.reported or model in self._in_use]
            models = known + sorted(self.reported.difference(known))
        return models if self.size == inf else models[: int(self.size)]

    @property
    def victim(self) -> str | None:
        """The model that a load would evict, if any."""
        held = self.held
        return held[-1] if len(held) >= self.size else None

    def would_evict_in_use(self, model: str) -> bool:
        """Return whether a request could start only after those for another model have ended."""
        others = len(self._in_use) - (model in self._in_use)
        is_unconfirmed = self.reported is not None and model in self._in_use and model not in self.reported
        if self.size == inf:  # one request finds out whether the model fits
            return is_unconfirmed and bool(others)
        if self._load_ends_requests:  # even a second load of the same model can evict the first
            return is_unconfirmed or (bool(others) and model not in self.held and self.victim is not None)
        return others >= self.size and not self._runs_models_together and model not in self.held

    def wait_seconds(self, requests: float, slots: float, now: float) -> float:
        """Estimate how long one more request would wait for a slot, given those of all gateways."""
        if requests + 0.5 <= slots:
            return 0.0
        oldest = next(iter(self._uses), None)
        usual_seconds = self._load_time.request_seconds(next(iter(self._by_recency()), ""))
        remaining_seconds = usual_seconds / 2
        if oldest is not None:
            # A request that is overdue is expected to take as long again, so that none waits for a server that hangs.
            remaining_seconds = abs(self._expected_seconds(oldest) - (now - self._progressed_at))
            remaining_seconds = max(remaining_seconds, MIN_REMAINING_SHARE * usual_seconds)
        queued_loads = len(self._loading) - (oldest in self._loading)
        queued_seconds = max(requests - slots, 0.0) * usual_seconds + queued_loads * self._load_time.expected_seconds
        return (remaining_seconds + queued_seconds) / slots

    def _expected_seconds(self, use: ModelUse) -> float:
        return self._load_time.request_seconds(use.model) + use.is_load * self._load_time.expected_seconds

    def _by_recency(self) -> list[str]:
        return list(dict.fromkeys((*reversed(self._in_use), *reversed(self.used_at))))

    # Observations

    def record_report(self, reading: Reading, now: float) -> None:
        """Take in a reading. What is left after an eviction shows how many models fit."""
        models = reading.loaded_models
        self._load_ends_requests = reading.load_ends_requests
        if models is not None and self._load_ends_requests:  # so no request may try whether another model fits
            self._reported_size = max(len(models), 1 if self._reported_size == inf else self._reported_size)
        elif models is not None and self.reported is not None:
            last_use_at = max((self.used_at.get(model, -inf) for model in self.reported - models), default=-inf)
            last_load_at = now if self._loading else self._loaded_at
            has_evicted = now - min(last_use_at, last_load_at) < EVICTION_SECONDS and len(self._by_recency()) > 1
            self._reported_size = max(len(models), 1 if has_evicted else self._reported_size)
        self.reported = models

    def record_sent(self, model: str, now: float, *, has_free_slot: bool) -> ModelUse:
        """Follow a request. The caller must call `record_end`."""
        if self.reported is None:
            models = self._by_recency()[:MAX_DISTANCE]
            distance = models.index(model) if model in models else MAX_DISTANCE
            is_load = distance >= self.size
        else:
            is_load = model not in self.held
            distance = MAX_DISTANCE if is_load else 0
            self.reported = self.reported - {model} if is_load else self.reported
        use = ModelUse(model, distance, now, is_load, has_waited=bool(self._loading) or not has_free_slot)
        if not self._uses:
            self._progressed_at = now
        if is_load:
            self._loading.add(use)
        self._uses[use] = None
        _touch(self.sent_at, model, now, self._load_time.models_per_server + 1)
        self._load_time.record_request(model)
        self._in_use[model] = self._in_use.pop(model, 0) + 1
        return use

    def record_end(self, use: ModelUse, now: float, *, succeeded: bool, is_serial: bool) -> None:
        """Stop following a request, given whether the server seems to run one at a time."""
        del self._uses[use]
        self._loading.discard(use)
        self._in_use[use.model] -= 1
        if not self._in_use[use.model]:
            del self._in_use[use.model]
        started_at = max(use.sent_at, self._progressed_at) if use.has_waited else use.sent_at
        self._progressed_at = now
        if not succeeded:
            self.sent_at.pop(use.model, None)
            return
        for other in islice(self._uses, 1):
            other.was_overtaken |= other.model != use.model and other.sent_at < use.sent_at - JITTER_SECONDS
        self._runs_models_together |= use.was_overtaken and not use.is_load and self.reported is None
        has_queue = self._record_latency(use, now)
        is_warm = self.reported is not None or bool(self.used_at)  # any server's first request may be slow
        if is_warm and now > started_at and ((is_serial and has_queue) or not use.has_waited):
            self._load_time.record(use.model, use.distance, now - started_at)
        if use.is_load and self.swaps:
            self._loaded_at = now
            self.loads += 1
            self.load_seconds += min(self._load_time.expected_seconds, now - started_at)
        _touch(self.used_at, use.model, now, MAX_MODELS)
        if self.reported is not None:
            self.reported |= {use.model}

    def _record_latency(self, use: ModelUse, now: float) -> bool:
        """Return whether requests take longer behind others. Equal ones also end in order if they run at once."""
        if not (use.is_load and self.swaps):
            self._latencies[use.has_waited].append(now - use.sent_at)
        alone, behind_others = self._latencies
        return bool(behind_others) and (not alone or fmean(behind_others) > QUEUE_FACTOR * fmean(alone))

    def record_use_elsewhere(self, model: str, sent_at: float) -> None:
        """Note that another gateway has sent a request. A server's own report needs no such help."""
        if self.reported is None and sent_at > self.used_at.get(model, -inf) + JITTER_SECONDS:
            _touch(self.used_at, model, sent_at, MAX_MODELS)
            self.used_at = dict(sorted(self.used_at.items(), key=itemgetter(1)))


def _touch(times: dict[str, float], model: str, at: float, most: int) -> None:
    """Make a model the latest of at most `most`."""
    times.pop(model, None)
    times[model] = at
    while len(times) > most:
        del times[next(iter(times))]
