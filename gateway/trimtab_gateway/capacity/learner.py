"""Learns how many requests a server runs at once, from all its responses and refusals. This module is pure.

Slots show only when a server has more requests than it can run: it then queues them, or refuses them. Direct requests
cause that by themselves. A backlog is sent at the gateway's pace, so it goes through a cycle: single requests that show
the latency without a queue, a trial that shows the throughput with one, and a long rest at the result.

A request's load is only an estimate. The other gateways' counts lag, and a request that the proxy retries elsewhere is
counted on the wrong server until its response. So refusals and successes at one load are weighed against each other.
"""

from collections import deque
from collections.abc import Iterable
from enum import Enum, auto
from http import HTTPStatus
from itertools import chain, islice, takewhile
from math import ceil, inf
from statistics import fmean, median_low
from typing import NamedTuple

from trimtab.balancer.shared_state import REFUSAL_STATUSES
from trimtab_gateway.capacity.estimate import (
    CONCLUSIVE_SAMPLES,
    MIN_QUEUED,
    Estimate,
    Sample,
    estimate_slots,
    is_queue_evident,
    measure_throughput,
    without_outlier,
)
from trimtab_gateway.capacity.usual_time import UsualTime

SAMPLES = 64
"""The responses that are kept. More give a steadier estimate, which follows a change later."""
MAX_WINDOW = 512
"""Bounds a backlog's requests on a server that scales without limit, such as a hosted API."""
GROWTH = 4
"""The factor by which trials and rests grow. With 2, requests take turns on a server that runs whatever is waiting."""
JITTER_SECONDS = 0.01
"""Events this close together count as simultaneous, because the proxy may reorder them."""
RELEASE_SECONDS = 0.02
"""How long a server such as Cog may keep a slot after its response. More idles it for longer."""
MIN_WORK_SECONDS = 0.16
"""A server may always have this much work, so that it does not idle while the next request passes the gateway."""
PIPELINE_SECONDS = 2.5
"""The most work that fills a pipeline. Infinity forms batches only once each of its stages has a request."""
REST_TURNS = 1024
"""The responses for each slot between a backlog's trials. Fewer find a change sooner, and delay more requests."""
SHARED_REST_TURNS = 128
"""The same if more requests run at once than the throughput justifies, which longer jobs can also cause."""
RETEST_RESPONSES = 256
RETEST_SECONDS = 300.0
"""Callers test a refusal limit at the latest when both have passed. Less finds new slots sooner, and fails more."""
STALE_RESPONSES = 16
STALE_SECONDS = 3600.0
"""A limit of this age, or of an unknown one, is tested as soon as a new one. Less fails more calls to slow servers."""
CHANGE_FACTOR = 1.6
"""A backlog whose throughput changes by this factor is measured again. Less does that more often by chance."""


class _Phase(Enum):
    BASELINE = auto()
    TRIAL = auto()
    REST = auto()


class Verdict(NamedTuple):
    """What refusals have shown about an engine. Gateways exchange their verdicts, and all adopt the greatest.

    Attributes:
        revision: one more than that of the verdict which it has replaced.
        confirmations: the tests that the limit has passed; negative after refusals that had another cause.
        growth: how far successes have raised the limit since a refusal last confirmed it.
    """

    revision: int = 0
    confirmations: int = 0
    limit: float = inf
    growth: float = 0


class Learner:
    """One engine's learned slots. Times are monotonic.

    Attributes:
        parallel: the most requests that have recently been seen to run at once.
    """

    def __init__(self) -> None:
        self._in_flight: dict[Sample, None] = {}
        self._recent: deque[Sample] = deque(maxlen=SAMPLES)
        self._unqueued: deque[Sample] = deque(maxlen=SAMPLES)
        self._idle_seconds: deque[float] = deque(maxlen=SAMPLES)
        self._solo_seconds: deque[float] = deque(maxlen=SAMPLES)
        self._usual_time = UsualTime()
        self._usual_job_time = UsualTime()
        self._ended = 0
        self._answered_at = -inf
        self._last_new_response_at: float | None = None  # since `update`
        self._has_news = self._has_queued = False
        self._estimate = Estimate()
        self.parallel = 1

        self._phase = _Phase.BASELINE
        self._phase_responses = 0

        self._refused_beside: deque[int] = deque(maxlen=SAMPLES)  # the other requests at each unjudged refusal
        self._outcomes: deque[tuple[Sample, bool]] = deque(maxlen=SAMPLES)  # each with whether it was accepted
        self.verdict = Verdict()
        self._responses_at_limit = 0
        self._confirmed_at = -inf
        self._refused_at = -inf
        self._refuses_with_503 = False

    @property
    def has_evident_queue(self) -> bool:
        """Whether direct requests clearly wait inside the server."""
        return self._has_queued and is_queue_evident(self._recent, self._estimate.slots)

    @property
    def slots(self) -> float:
        """The requests that the server runs at once; infinity until it has queued or refused some."""
        by_queue = self._estimate.slots if self._has_queued else inf
        return min(by_queue, self.verdict.limit) if self.refuses_when_busy else by_queue

    @property
    def refuses_when_busy(self) -> bool:
        """Whether the server has repeatedly refused exactly the requests beyond some number."""
        return self.verdict.confirmations > 1

    @property
    def idle_seconds(self) -> float:
        """The mean time of the requests that found the server idle; 0 if there were none."""
        return fmean(without_outlier(self._idle_seconds)) if self._idle_seconds else 0.0

    def load_bound(self, *, is_backlog: bool) -> float:
        """Return the load from which the server would refuse a job or a direct request.

        Latency sets no bound, because longer requests look like a queue, and holding them would hide the mistake.
        """
        return self._accepted_load(is_backlog=is_backlog) if self.refuses_when_busy else inf

    def expects_503(self, sample: Sample) -> bool:
        """Return whether a request exceeds the limit of a server that answers 503 while it is busy."""
        return self._refuses_with_503 and self.refuses_when_busy and sample.load > self.verdict.limit

    def has_refused_recently(self, now: float) -> bool:
        """Return whether a recent refusal may yet turn out to be a limit."""
        return now < self._refused_at + RETEST_SECONDS

    def has_just_answered(self, now: float) -> bool:
        """Return whether the server may still be releasing the slot of its last response."""
        return now < self._answered_at + RELEASE_SECONDS

    def backlog_window(self, *, has_foreground: bool) -> int:
        """Return the load from which the server gets no more of a backlog, given whether direct requests use it too."""
        slots = self._estimate.slots
        if self.verdict.limit < inf and not self._has_queued:
            window = MAX_WINDOW
        elif self._phase is _Phase.TRIAL:
            window = self._trial_load if has_foreground else self._deep_trial_load
        elif has_foreground:
            window = slots
        elif self._phase is _Phase.BASELINE:
            window = 1
        else:
            window = self._rest_load
        return int(max(min(window, MAX_WINDOW, self._accepted_load(is_backlog=True), *self._refused_beside), 1))

    @property
    def _is_limit_settled(self) -> bool:
        return self.refuses_when_busy and not self.verdict.growth

    @property
    def _is_shared(self) -> bool:
        """Whether more requests run at once than the throughput justifies, as on threads that share a GPU."""
        return self.parallel > self._estimate.slots and not self._estimate.is_batching

    @property
    def _min_load(self) -> int:
        return ceil(MIN_WORK_SECONDS * self._estimate.throughput_rps)

    @property
    def _trial_load(self) -> int:
        """The load that confirms an estimate, or that raises a lower bound quickly."""
        slots = self._estimate.slots
        return 2 * slots + 1 if self._estimate.throughput_rps or self._is_shared else GROWTH * slots

    @property
    def _deep_trial_load(self) -> int:
        """The same for a backlog that runs alone. A server that queues its excess can safely get more."""
        slots = self._estimate.slots
        pipeline = self._pipeline_load(GROWTH * max(slots, GROWTH)) if self.parallel <= slots else 0
        return max(self._trial_load, self._rest_load, pipeline)

    @property
    def _rest_load(self) -> int:
        """The load of such a backlog between trials."""
        pipeline = self._pipeline_load(2 * GROWTH * self._estimate.slots) if self._estimate.is_batching else 0
        return max(self._estimate.saturating_load, self._min_load, pipeline)

    def _pipeline_load(self, most: int) -> int:
        return min(int(PIPELINE_SECONDS * self._estimate.throughput_rps), most)

    def _accepted_load(self, *, is_backlog: bool) -> float:
        """Return the limit that refusals have shown, or more if a trial is due. Those become rare very quickly."""
        if self.verdict.growth and not self._refused_beside:  # the steps double, as in TCP's slow start
            return self.verdict.limit + self.verdict.growth
        rest = GROWTH ** (2 * self.verdict.confirmations - 2)
        if self._answered_at > self._confirmed_at + STALE_SECONDS:
            rest = min(rest, STALE_RESPONSES)
        if is_backlog:  # a refused job is only run again, so jobs take the trials before any caller does
            rest = min(rest / 2, SAMPLES)
        elif self._answered_at > self._confirmed_at + RETEST_SECONDS:
            rest = min(rest, RETEST_RESPONSES)
        is_trial_due: bool = self._responses_at_limit >= rest and not self._refused_beside
        return self.verdict.limit + is_trial_due

    # Observations

    def record_outage(self) -> None:
        """Have a refusal limit tested at once, because the server may come back with more slots."""
        if self.refuses_when_busy:
            self._responses_at_limit = RETEST_RESPONSES
            self._confirmed_at = -inf

    def adopt(self, verdict: Verdict, now: float) -> None:
        """Take over another gateway's verdict if it is newer, so that no caller here repeats its test."""
        if verdict > self.verdict:
            self._confirmed_at = now if self.refuses_when_busy else -inf  # a first one may be of any age
            self._refused_at = now
            self.verdict = verdict
            self._responses_at_limit = 0

    def record_sent(self, now: float, *, elsewhere: int = 0, is_backlog: bool = False) -> Sample:
        """Follow a request, given those of other gateways on the server. The caller must call `record_end`."""
        load = len(self._in_flight) + elsewhere + 1
        sample = Sample(now, load, load, is_backlog, served=elsewhere - self._ended, elsewhere=elsewhere)
        self._in_flight[sample] = None
        sample.worst_load = load
        if is_backlog:
            for other in takewhile(lambda each: each.sent_at > now - JITTER_SECONDS, reversed(self._in_flight)):
                other.worst_load = max(other.worst_load, load)
        return sample

    def record_status(self, sample: Sample, status: int) -> bool:
        """Note a response's status, and return whether the server may have refused it as one request too many.

        Cog answers 409 to that. A model that runs out of memory answers 500, which counts if a backlog caused the load.
        """
        has_crashed = status == HTTPStatus.INTERNAL_SERVER_ERROR and sample.is_backlog
        if sample not in self._in_flight or not (
            status in REFUSAL_STATUSES or status == HTTPStatus.CONFLICT or has_crashed
        ):
            return False
        if not has_crashed:
            self._refused_at = max(self._refused_at, sample.sent_at)
        others = max(sample.load, len(self._in_flight)) - 1
        self._discard(sample)
        for ended in self._recent:  # the proxy reports a refusal only when its retry has been answered
            ended.held -= ended.sent_at > sample.sent_at
        self._outcomes.append((sample, False))
        accepted = self._proven_load()
        is_excess = others >= accepted
        self._refuses_with_503 |= is_excess and status == HTTPStatus.SERVICE_UNAVAILABLE
        if is_excess and sample.elsewhere and not has_crashed:
            # A gateway that the others crowd out gets no success by which to judge the refusal.
            self._confirm_limit(min(self.verdict.limit, others), sample.sent_at)
        elif is_excess:
            self._refused_beside.append(others)
        elif others + 1 < accepted and not self._is_limit_settled:  # one uncounted request would not explain it
            self._forget_refusals()
        return is_excess

    def _discard(self, sample: Sample) -> None:
        """Stop following a request that has used no slot, and take it out of the later ones' loads."""
        for later in takewhile(lambda each: each is not sample, reversed(self._in_flight)):
            later.load -= 1
            later.held -= 1
            later.worst_load -= 1
        del self._in_flight[sample]

    def record_end(self, sample: Sample, now: float, *, succeeded: bool) -> None:
        """Stop following a request, and learn from it if it has succeeded."""
        if sample not in self._in_flight:  # it was refused
            return
        sample.seconds = now - sample.sent_at
        if succeeded:
            self._record_service_time(sample, now)
            if not self._usual_time_of(sample).is_work(sample.seconds):
                self._discard(sample)
                return
        del self._in_flight[sample]
        self._ended += 1
        sample.served += self._ended
        if not succeeded or now <= sample.sent_at:
            return
        self._record_order(sample, now)
        self._recent.append(sample)
        slots = self._estimate.slots
        if sample.load == 1:
            self._idle_seconds.append(sample.seconds)
        has_overtaken_all = sample.overtaken + 1 >= sample.worst_load  # such as a warm-up that is still running
        if sample.worst_load <= slots or (has_overtaken_all and not self._unqueued):
            self._unqueued.append(sample)
        self._has_news |= sample.load > (2 * slots if sample.is_backlog else 1) or sample.parallel > slots
        self._judge_refusals(sample)
        if sample.is_backlog:
            self._advance_cycle(sample)

    def _usual_time_of(self, sample: Sample) -> UsualTime:
        """Return what a response is compared with. Short jobs must find their window even beside long requests."""
        return self._usual_job_time if sample.is_backlog else self._usual_time

    def _service_seconds(self, sample: Sample, now: float) -> float:
        """Return a request's time so far, without its estimated wait."""
        return (now - sample.sent_at) / max(sample.load / self._estimate.slots, 1.0)

    def _record_service_time(self, sample: Sample, now: float) -> None:
        seconds = self._service_seconds(sample, now)
        self._last_new_response_at = now
        self._usual_time.record(seconds)
        if sample.is_backlog:
            self._usual_job_time.record(seconds)

    def _update_usual_times(self, now: float) -> None:
        """Recompute the usual times, and start over if the baseline turns out to have had only cache hits."""
        open_jobs = [self._service_seconds(each, now) for each in self._in_flight if each.is_backlog]
        open_seconds = median_low(open_jobs) if len(open_jobs) > 1 else 0.0
        self._usual_time.update(open_seconds)
        self._usual_job_time.update(open_seconds)
        if self._solo_seconds and not self._usual_job_time.is_work(max(self._solo_seconds)):
            self._measure_again(keeps_estimate=False)

    def update(self) -> None:
        """Revise the estimate by the new responses. Call this regularly."""
        if self._last_new_response_at is not None:
            self._update_usual_times(self._last_new_response_at)
            self._last_new_response_at = None
        if not (self._has_news and self._unqueued):
            return
        self._has_news = False
        # The order within a burst may be the proxy's. It proves no slot, but the server may not be serial.
        in_bursts = (each.load - each.served + 1 for each in self._recent if not each.is_backlog)
        self.parallel = max(chain(in_bursts, (each.parallel for each in self._recent)))
        estimate = estimate_slots(self._recent, self._unqueued, self._solo_seconds)
        slots = self._estimate.slots
        self._unqueued.extend(
            [each for each in self._recent if slots < each.worst_load <= estimate.slots and each not in self._unqueued]
        )
        if estimate.throughput_rps:
            self._has_queued = True
            self._estimate = estimate
        elif estimate.slots > slots:
            self._estimate = estimate
            if self._phase is not _Phase.BASELINE:
                self._start(_Phase.TRIAL)

    def _record_order(self, sample: Sample, now: float) -> None:
        """Note which requests have run beside one that has just ended."""
        if self._usual_time_of(sample).proves_slot(sample.seconds):
            for other in self._in_flight:
                if other.sent_at >= sample.sent_at - JITTER_SECONDS:
                    break
                sample.overtaken += 1
        jitter_seconds = min(JITTER_SECONDS, sample.seconds / sample.load / 2)  # less than the usual gap between ends
        for other in reversed(self._in_flight):
            if other.sent_at <= now - jitter_seconds:
                break
            other.held -= 1
        # A tiny request that waited behind a job ends right after it, without having run beside it.
        is_alike = self._recent and self._recent[-1].is_backlog == sample.is_backlog
        if is_alike and now - self._answered_at < jitter_seconds:
            sample.batch = self._recent[-1].batch + 1
            for other in islice(reversed(self._recent), sample.batch - 1):
                other.served += 1
        self._answered_at = now

    def _judge_refusals(self, success: Sample) -> None:
        """Take the refusals since the last success for a limit, unless the server has accepted as much at any time."""
        self._responses_at_limit += success.load >= self.verdict.limit or self.verdict.growth > 0
        self._outcomes.append((success, True))
        if success.held > self.verdict.limit and (accepted := self._proven_load()) > self.verdict.limit:
            self._raise_limit(accepted)
        elif self.verdict.growth and self._responses_at_limit >= SAMPLES:  # the trial has met no limit
            self._forget_refusals()
        if not self._refused_beside:
            return
        # A request that has been there for a while was accepted, or else its refusal will correct the limit.
        accepted_until = self._answered_at - JITTER_SECONDS
        running = (each for each in self._in_flight if each.sent_at < accepted_until)
        accepted = self._proven_load(running)
        refused_beside = median_low(self._refused_beside)
        if refused_beside >= self.verdict.limit >= accepted:
            self._confirm_limit(self.verdict.limit, self._answered_at)
        elif refused_beside >= accepted:
            self._confirm_limit(accepted, self._answered_at)
        self._refused_beside.clear()

    def _proven_load(self, running: Iterable[Sample] = ()) -> int:
        """Return the most requests that the server has held at once.

        A load that includes other gateways' requests must have been accepted clearly more often than refused.
        """
        own = max((each.held - each.elsewhere for each in chain(self._recent, running)), default=1)
        loads = {each.held for each, _ in self._outcomes if each.held > own}
        return max(own, 1, *(load for load in loads if self._net_successes(load) >= MIN_QUEUED))

    def _net_successes(self, load: float) -> int:
        """Return the recent successes at this load or a higher one, minus the refusals at this load."""
        return sum(each.held >= load if was_accepted else -(each.load == load) for each, was_accepted in self._outcomes)

    def _confirm_limit(self, limit: float, now: float) -> None:
        """Set the limit, and put off its next trial. It falls only if refusals outweigh the successes above it."""
        margin = MIN_QUEUED if self._is_limit_settled else 0
        if limit < self.verdict.limit and self._net_successes(limit + 1) + margin > 0:
            return
        was_tested = not self.refuses_when_busy or self._responses_at_limit > GROWTH
        self._revise(limit, self.verdict.confirmations + was_tested)
        self._confirmed_at = now
        self._responses_at_limit = 0

    def _raise_limit(self, accepted: int) -> None:
        """Raise the limit, and let its trial go on. Lifting it would send all waiting requests to a full server."""
        verdict = self.verdict
        self._revise(accepted, verdict.confirmations, growth=verdict.growth + accepted - verdict.limit)
        self._responses_at_limit = 0

    def _forget_refusals(self) -> None:
        """Lift the limit. A server whose refusals had another cause needs more of them for the next one."""
        self._revise(inf, confirmations=-2)

    def _revise(self, limit: float, confirmations: int, growth: float = 0) -> None:
        self.verdict = Verdict(self.verdict.revision + 1, confirmations, limit, growth)

    def _advance_cycle(self, sample: Sample) -> None:
        """Count a backlog's response, and start the next phase once this one has enough."""
        slots = self._estimate.slots
        self._phase_responses += self._phase is not _Phase.TRIAL or sample.load > min(slots, MAX_WINDOW - 1)
        saturating_load = self._estimate.saturating_load
        rest_turns = SHARED_REST_TURNS if self._is_shared else REST_TURNS
        if self._phase is _Phase.BASELINE:
            # Beside callers, no job may find the server idle. Any baseline is then better than none.
            is_substitute = len(self._solo_seconds) < MIN_QUEUED and not all(each.is_backlog for each in self._recent)
            if sample.worst_load == 1 or is_substitute:
                # Requests beside it may have shared its GPU. A baseline that is too slow makes sharing look like slots.
                overlapping = sample.served + len(self._in_flight)
                mean_load = (sample.load + overlapping) / 2
                self._solo_seconds.append(sample.seconds / mean_load)
            if self._phase_responses >= self._rest_load - 1 + MIN_QUEUED:
                self._start(_Phase.TRIAL)
        elif self._phase is _Phase.TRIAL:
            is_exact = saturating_load == slots and self._estimate.throughput_rps
            if self._phase_responses >= max(GROWTH * slots, self._deep_trial_load) + (
                CONCLUSIVE_SAMPLES if is_exact else SAMPLES
            ):
                self._start(_Phase.REST)
        elif sample.served > self._phase_responses and self._usual_job_time.is_long(sample.seconds):
            self._start(_Phase.TRIAL)  # it has hidden a slot from the last one
        elif self._phase_responses >= rest_turns * max(slots, self._min_load):
            self._start(_Phase.BASELINE)
        elif self._phase_responses % SAMPLES == 0 and self._has_changed():
            self._measure_again(keeps_estimate=not self._is_shared)

    def _measure_again(self, *, keeps_estimate: bool) -> None:
        """Start a new cycle without the latencies of the last one."""
        if not keeps_estimate:
            self._estimate = Estimate()
            self._has_queued = False
            self._recent.clear()
        self._solo_seconds.clear()
        self._unqueued.clear()
        self._start(_Phase.BASELINE)

    def _has_changed(self) -> bool:
        """Return whether the throughput at full load differs from the estimate's, by the server or by its requests."""
        full = [each for each in self._recent if 2 * each.load > self._estimate.saturating_load and each.is_backlog]
        if len(full) < SAMPLES or not self._estimate.throughput_rps:
            return False
        return not 1.0 / CHANGE_FACTOR < measure_throughput(full) / self._estimate.throughput_rps < CHANGE_FACTOR

    def _start(self, phase: _Phase) -> None:
        self._phase = phase
        self._phase_responses = 0
