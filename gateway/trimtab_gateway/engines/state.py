"""The state of one engine. This module is pure.

A reading lags by a step or two, and comes only twice a second. So the state rests on the requests that the gateways
have in flight, and a reading supplies what those cannot show: direct traffic, the queue, and the growth of the answers.
"""

from collections import Counter, deque
from dataclasses import dataclass
from math import inf

from trimtab.balancer.shared_state import BYTES_PER_TOKEN, EndpointStats
from trimtab_gateway.capacity.estimate import Sample
from trimtab_gateway.capacity.record import Capacity, SlotUsage
from trimtab_gateway.engines.backlog import PrefillBacklog
from trimtab_gateway.engines.decoding import DecodeSpeed
from trimtab_gateway.engines.predictions import Predictions
from trimtab_gateway.engines.reading import EngineReading
from trimtab_gateway.engines.tasks import Tasks
from trimtab_gateway.runtime.averages import DecayingRatio

VALID_SECONDS = 10.0
"""A reading applies for this long, unless it changes. With less, a long engine step would look like frozen metrics."""
CONFIRMING_READINGS = 2
"""Direct traffic counts once this many readings in a row show it. A single one may only lag."""
STEADY_BATCH_FACTOR = 1.1
"""A batch that has grown by more since the last reading is not full, although requests wait for their prefills."""
DURATION_WEIGHT = 0.1
"""The weight of one response in the mean time for which a request holds a slot."""
RECENT_RESPONSES = 12
"""The responses that are kept to tell prefill time from answer time. More are steadier, and follow a change later."""
OVERLAP_SECONDS = 0.1
"""Two requests have run at once if they overlap by this much. Less could be reordering in the proxy."""
FULL_KV_USAGE = 0.9
"""From this usage on, a queue waits for the KV cache and not for prefills."""
ANSWER_GROWTH = 1.35
"""How much the answers in a KV cache may grow before others end. Less lets the engine preempt them."""
ANSWER_MEMORY_SECONDS = 30.0
"""The time constant of the usual answer's size."""
NO_READING = EngineReading()


@dataclass(slots=True, eq=False)
class SentRequest:
    """An inference request that this gateway has in flight on an engine.

    Attributes:
        batches_ahead: the requests that had to end before it could start, relative to the batch size.
        is_prefill_visible: whether its response is a stream that begins as soon as the prefill ends.
        hashes: those of its whole prompt.
        answered_at: when its response began.
        has_ended: whether it has left the engine, and only its outcome is outstanding.
        is_prefill_delayed: whether it has waited for a slot, or its prefill has overlapped with another.
    """

    model: str
    sent_at: float
    prompt_bytes: int
    uncached_bytes: int
    batches_ahead: float
    is_prefill_visible: bool = False
    hashes: tuple[str, ...] = ()
    answered_at: float = inf
    has_ended: bool = False
    is_prefill_delayed: bool = False


class EngineState:
    """One engine's load and capacity. Times are monotonic.

    Attributes:
        batch_limit: the largest batch that it can run at present; infinity if no limit is known.
        cache_tokens: the size of its KV cache; None if that is unknown.
        reading: the reading in force; `NO_READING` if the metrics are missing, old or frozen.
        last_reading: the latest one, in force or not.
        expects_reading: whether a reading of its queue should come soon. An unused service has none in force.
        is_frozen: whether the metrics have stopped changing, and contradict the gateways' counts.
        direct_requests: the requests that no known gateway has sent.
        downloads: this gateway's requests in flight that have given up their slot, as only their transfer remains.
        service_seconds: the mean time for which a request holds a slot; None before the first response.
        recent_responses: the uncached bytes of the last requests, each with the time for which it held a slot.
        progressed_at: when the engine was last seen to produce output.
        models_in_flight: this gateway's requests by model.
        pending_prefill_bytes: the uncached text of this gateway's streams that await their first token.
    """

    def __init__(self, stats: EndpointStats) -> None:
        self._stats = stats
        self._sent: set[SentRequest] = set()
        self.last_reading = NO_READING
        self._changed_at = -inf
        self._work_at_reading = 0.0
        self._unexplained = deque([0.0], maxlen=CONFIRMING_READINGS)
        self._has_standing_queue = False
        self.batch_limit = inf
        self._prompt_bytes = 0
        self._answers_usage = 0.0
        self._usage_per_answer = DecayingRatio(ANSWER_MEMORY_SECONDS)
        self._unstarted: dict[SentRequest, None] = {}  # streams without a first token that none has overtaken
        self._prefilling: set[SentRequest] = set()
        self.pending_prefill_bytes = 0
        self.capacity = Capacity()
        self.backlog = PrefillBacklog()
        self.decoding = DecodeSpeed()
        self.predictions = Predictions(self.capacity.learner)
        self.tasks = Tasks(self.capacity)
        self.cache_tokens: int | None = None
        self.reading = NO_READING
        self.expects_reading = False
        self.is_frozen = False
        self.direct_requests = 0.0
        self.downloads = 0
        self.service_seconds: float | None = None
        self.recent_responses: deque[tuple[int, float]] = deque(maxlen=RECENT_RESPONSES)
        self.progressed_at = -inf
        self.models_in_flight: Counter[str] = Counter()

    # The present state

    @property
    def requests(self) -> float:
        """The requests on the engine, whoever has sent them."""
        return self._stats.fleet_requests() + self.direct_requests - self.downloads

    @property
    def own_requests(self) -> list[SentRequest]:
        """The requests that this gateway has in flight on the engine."""
        return [sent for sent in self._sent if not sent.has_ended]

    @property
    def running(self) -> float:
        """The requests in its batch."""
        return min(self.requests, self.batch_limit)

    @property
    def waiting(self) -> float:
        """The requests in its queue."""
        return self.requests - self.running

    @property
    def batches_ahead(self) -> float:
        """The requests that must end before one more can start, relative to the batch size."""
        if self.batch_limit == inf:
            return 0.0
        return max(self.requests + 1.0 - self.batch_limit, 0.0) / self.batch_limit

    def kv_usage(self, added_bytes: int = 0) -> float | None:
        """Return the part of the KV cache that is in use, with this much more prompt text; None if it is unknown."""
        usage = self.reading.kv_usage
        if usage is None or not self.cache_tokens:
            return usage
        growth_bytes = self.work_bytes - self._work_at_reading + added_bytes
        return max(usage + growth_bytes / (BYTES_PER_TOKEN * self.cache_tokens), 0.0)

    def grown_kv_usage(self) -> float | None:
        """Estimate the usage of the KV cache once the present answers have grown; None if it is unknown.

        New requests count with the usual answer, or else a group that starts together would later overflow the cache.
        """
        usage = self.kv_usage()
        if usage is None:
            return None
        usual_usage = self.requests * self._usage_per_answer.value
        return usage - self._answers_usage + ANSWER_GROWTH * max(self._answers_usage, usual_usage)

    @property
    def usual_answer_bytes(self) -> float:
        """The mean text that a running request has generated so far; 0 if the readings do not show it."""
        return self._usage_per_answer.value * BYTES_PER_TOKEN * (self.cache_tokens or 0)

    def answer_growth(self, answer_bytes: float) -> float:
        """Return how much the KV cache's usage would change if every request had an answer of this size."""
        if not self.cache_tokens:
            return 0.0
        return self.requests * answer_bytes / (BYTES_PER_TOKEN * self.cache_tokens) - self._answers_usage

    @property
    def is_capacity_reported(self) -> bool:
        """Whether the server reports its queue or its slots."""
        return self.reading.waiting is not None or self.capacity.batch.reported is not None

    @property
    def reports_batch(self) -> bool:
        """Whether the server's readings show how far its batch may grow."""
        return self.capacity.batch.reported is not None or None not in (self.reading.running, self.reading.waiting)

    @property
    def occupied_slots(self) -> int:
        """This gateway's predictions on the engine, and those that hold a slot at other gateways."""
        claims = self.capacity.claims
        return max(claims.granted, self.predictions.in_flight) + claims.elsewhere

    @property
    def parallel_requests(self) -> float:
        """The requests that it runs at once, or the most that it has been seen to."""
        slots = self.capacity.stated if self.capacity.stated < inf else self.batch_limit
        return slots if slots < inf else self.capacity.learner.parallel

    @property
    def slot_usage(self) -> SlotUsage:
        """Its slots, their source, and those in use."""
        return self.capacity.usage(self.running, self.tasks.count)

    @property
    def oldest_unstarted(self) -> SentRequest | None:
        """The stream that has waited longest for its first token, unless a later one has overtaken it."""
        return next(iter(self._unstarted), None)

    @property
    def oldest_sent_at(self) -> float:
        """When the oldest of this gateway's open generation requests was sent; infinite if it has none."""
        return min((sent.sent_at for sent in self._sent), default=inf)

    @property
    def work_bytes(self) -> float:
        """The uncached prompt bytes that all gateways have in flight."""
        return self._stats.work + self._stats.shared_work

    # The gateway's own requests

    def start_sample(self, now: float, *, is_prediction: bool, is_backlog: bool) -> Sample | None:
        """Have the learner follow an inference request, unless the engine's readings already show its batch."""
        capacity = self.capacity
        capacity.runs_predictions = is_prediction
        if not is_prediction and self.reports_batch:
            return None
        own = self._stats.in_flight - self.downloads
        elsewhere = capacity.claims.elsewhere if is_prediction else round(self.requests - own)
        return capacity.learner.record_sent(now, elsewhere=max(elsewhere, 0), is_backlog=is_backlog)

    def record_sent(self, sent: SentRequest, *, shows_start: bool) -> None:
        """Follow a request. The caller must call `record_end`, and `record_first_token` if `shows_start` is set."""
        self._sent.add(sent)
        self._prompt_bytes += sent.prompt_bytes
        self.models_in_flight[sent.model] += 1
        self.backlog.add(sent, sent.uncached_bytes, sent.sent_at)
        sent.is_prefill_delayed = bool(self._prefilling or sent.batches_ahead)
        if len(self._prefilling) == 1:  # several have already delayed each other
            next(iter(self._prefilling)).is_prefill_delayed = True
        if sent.is_prefill_visible:
            self._prefilling.add(sent)
            self.pending_prefill_bytes += sent.uncached_bytes
        if shows_start:
            self._unstarted[sent] = None

    def record_remote_prefill(self, sent: SentRequest, now: float) -> None:
        """Note that another engine prefills a request that has just been sent."""
        self._unstarted.pop(sent, None)
        self._end_prefill(sent)
        self.backlog.withdraw(sent, now)

    def record_first_token(self, sent: SentRequest, now: float) -> None:
        """Note the end of a prefill. Earlier requests without a token wait for something other than the engine."""
        self.progressed_at = now
        self._end_prefill(sent)
        self.backlog.remove(sent, now, was_processed=True)
        while sent in self._unstarted:
            del self._unstarted[next(iter(self._unstarted))]

    def record_departure(self, sent: SentRequest) -> None:
        """Note that a request has left the engine. `record_end` follows with its outcome."""
        sent.has_ended = True
        self._end_prefill(sent)

    def record_end(self, sent: SentRequest, now: float, *, succeeded: bool) -> None:
        """Stop following a request, and learn from it if it has succeeded."""
        self._sent.remove(sent)
        self._prompt_bytes -= sent.prompt_bytes
        self._unstarted.pop(sent, None)
        self._end_prefill(sent)
        self.backlog.remove(sent, now, was_processed=succeeded)
        _count_down(self.models_in_flight, sent.model)
        if not succeeded:
            return
        self.progressed_at = now
        seconds = (now - sent.sent_at) / (1.0 + sent.batches_ahead)
        self.recent_responses.append((sent.uncached_bytes, seconds))
        mean_seconds = self.service_seconds or seconds
        self.service_seconds = mean_seconds + DURATION_WEIGHT * (seconds - mean_seconds)
        if self.capacity.batch.assumed:
            self.capacity.batch.record_batch(1 + sum(_ran_beside(other, sent, now) for other in self._sent), now)
            self.refresh(now)

    def _end_prefill(self, sent: SentRequest) -> None:
        if sent in self._prefilling:
            self._prefilling.remove(sent)
            self.pending_prefill_bytes -= sent.uncached_bytes

    # The server's readings

    def record_reading(self, reading: EngineReading, now: float) -> float:
        """Correct the state by a reading, and return the output tokens since the last one."""
        last = self.last_reading
        self.last_reading = reading
        known = self._stats.fleet_requests() - self.downloads
        reported = (reading.running or 0.0) + (reading.waiting or 0.0)
        is_idle = not (known or reported or reading.kv_usage)
        if reading != last or is_idle:
            self._changed_at = now
            self.is_frozen = False
            self._work_at_reading = self.work_bytes
            self._unexplained.append(max(reported - known, 0.0))
        elif now - self._changed_at > VALID_SECONDS:
            self.is_frozen |= reading.waiting is not None and abs(reported - known) > 1.0
            self.refresh(now)
            return 0.0
        if tokens := self.decoding.record(reading, last, now):
            self.progressed_at = now
        self.reading = reading
        self.direct_requests = min(self._unexplained)
        is_growing = (reading.running or 0.0) > STEADY_BATCH_FACTOR * (last.running or 0.0)
        self._has_standing_queue = bool(reading.waiting and last.waiting) and not is_growing
        self.capacity.batch.record_reading(reading, last, now)
        self._measure_answers(reading.running or 0.0, reading.kv_usage or 0.0, now)
        if reading.waiting is not None:
            self._correct_backlog(reading.waiting, max(known - reported, 0.0), now)
        self.refresh(now)
        return tokens

    def _measure_answers(self, running: float, usage: float, now: float) -> None:
        """Take the part of the KV cache that the prompts do not explain for answers. Shared prefixes lower it."""
        self._answers_usage = 0.0
        if self._sent and self.cache_tokens:
            prompt_tokens = running * self._prompt_bytes / len(self._sent) / BYTES_PER_TOKEN
            self._answers_usage = max(usage - prompt_tokens / self.cache_tokens, 0.0)
            self._usage_per_answer.add(self._answers_usage, running, now)

    def _correct_backlog(self, waiting: float, unseen: float, now: float) -> None:
        """Bound the backlog by this gateway's part of the queue. Requests that the gauges lack may have started."""
        own_share = self._stats.in_flight / max(self.requests, 1.0)
        most = own_share * (waiting + unseen)
        is_full = (self.reading.running or 0.0) >= self.capacity.batch.count or (
            self.reading.kv_usage or 0.0
        ) > FULL_KV_USAGE
        self.backlog.record_queue(most if waiting else 0.0, most + 1.0, now, is_batch_full=is_full)

    @property
    def reading_expires_at(self) -> float:
        """When its reading becomes too old to use; infinite if it has none."""
        return inf if self.reading is NO_READING else self._changed_at + VALID_SECONDS

    def refresh(self, now: float) -> None:
        """Drop what has expired. Call this regularly."""
        if now - self._changed_at > VALID_SECONDS:
            self.reading = NO_READING
            self.direct_requests = 0.0
            self._has_standing_queue = False
        if self.reading.waiting is None and not self.expects_reading:  # first tokens stand in for the gauge
            unstarted = len(self._unstarted)
            self.backlog.record_queue(max(unstarted - 1, 0), unstarted, now, is_batch_full=False)
        self.capacity.batch.expire(now)
        self.tasks.refresh(now)
        self.capacity.learner.update()
        # Behind a standing queue, the batch is as large as the slots, the KV cache and the prefill speed allow.
        self.batch_limit = (self.reading.running or 1.0) if self._has_standing_queue else self.capacity.batch.count


def _count_down(counts: Counter[str], key: str) -> None:
    counts[key] -= 1
    if not counts[key]:
        del counts[key]


def _ran_beside(other: SentRequest, ended: SentRequest, now: float) -> bool:
    """Return whether a request in flight ran beside one that has just ended: it is answering, or was overtaken."""
    is_answering = other.answered_at < now - OVERLAP_SECONDS
    return other.model == ended.model and (is_answering or other.sent_at < ended.sent_at - OVERLAP_SECONDS)
