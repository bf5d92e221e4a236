"""How many jobs a server should have at once, if nothing states or reports its slots. This module is pure.

The window starts at one. A trial alternates with twice that, and Little's law gives the throughput at both sizes. The
window then grows by the factor by which the throughput has grown, which for a server with k slots is exactly to k. Once
that factor is 1, rare trials of a smaller and a larger window follow any change.

Slot inference needs twice a server's slots to be taken, so it would keep a queue of jobs where none should be.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from math import ceil, exp, fsum, inf, sqrt
from statistics import fmean

from trimtab_gateway.engines.slot_inference import SAME_BATCH_SECONDS

MAX_SIZE = 512
"""Bounds the window on a server that scales without limit, such as a hosted API."""
SAMPLES = 128
"""The response times that are kept for a size, and the longest trial. More tell sizes apart more finely."""
MIN_SAMPLES = 2
"""The fewest response times from which a size is judged."""
PRIOR_VARIANCE = 0.25
"""The relative variance of the response time, until the samples show it. Less ends the first trials sooner."""
STANDARD_ERRORS = 2.5
"""The margin by which a trial's result must be certain. Less lets the window grow by chance."""
MIN_SLOT_GAIN = 0.25
"""What one more job must add, as a share of another's throughput. With more, a server that batches would stay at 1."""
MIN_SLOT_GAIN_BESIDE_REQUESTS = 0.5
"""The same beside interactive traffic. It ends a useless trial sooner."""
PRECISION = 0.03
"""A trial also ends once the gain in throughput is known this exactly."""
MIN_SPREAD = 0.2
"""From this relative deviation of their durations, jobs overtake each other on any server that runs two at once."""
SERIAL_EVIDENCE = 7.0
"""The jobs in order, times that deviation, that show a server with one slot. Less mistakes more others for one."""
SMALLER_SHARE = 0.75
"""The size of a smaller window on trial. Less corrects an excess sooner, and costs more throughput."""
REST_TURNS = (64, 256, 1024)
"""The jobs for each slot between two trials, which grow while trials change nothing."""


@dataclass(slots=True, eq=False)
class _Phase:
    """The jobs that are sent under one size of the window.

    Attributes:
        warm_up: how many more jobs are no samples, because they still meet the load of the previous size.
        pending: the samples in the order of sending. They count only in that order, or short jobs would prevail.
        full_at: when a job last filled the window.
        was_overtaken: whether a job has ended before an earlier one.
        largest_batch: the most jobs that have ended at the same time.
    """

    size: int
    warm_up: int = 0
    pending: deque[Sample] = field(default_factory=deque)
    seconds: deque[float] = field(default_factory=lambda: deque(maxlen=SAMPLES))
    samples: int = 0
    full_at: float = -inf
    was_overtaken: bool = False
    largest_batch: int = 1


@dataclass(slots=True, eq=False)
class Sample:
    """One job on the server.

    Attributes:
        is_risky: whether it shares the server with others in a trial of a larger window.
        seconds: its response time; None while it runs, and 0 if it says nothing about the throughput.
    """

    phase: _Phase
    sent_at: float
    is_risky: bool
    seconds: float | None = None


class JobWindow:
    """One server's window. Times are monotonic."""

    def __init__(self) -> None:
        self._base = self._active = _Phase(size=1, warm_up=1)
        self._trial: _Phase | None = None
        self._batch_ended_at = -inf
        self._batch = 0  # the jobs that ended then
        self._rests = 0  # the trials in a row that have not made the window grow
        self._rest_from = 0  # the samples of `_base` at the end of the last one

    @property
    def size(self) -> int:
        """The requests from which the server gets no further job."""
        return self._active.size

    def record_sent(self, requests: float, now: float) -> Sample:
        """Follow a job with which the server has this many requests. The caller must call `record_end`."""
        phase = self._active
        sample = Sample(phase, now, is_risky=phase is self._trial and requests > self._base.size)
        if requests >= phase.size:
            phase.full_at = now
        if phase.warm_up:
            phase.warm_up -= phase.full_at > -inf
        elif len(phase.pending) < SAMPLES + phase.size:
            phase.pending.append(sample)
        return sample

    def record_end(self, sample: Sample, now: float, *, succeeded: bool, has_foreground: bool) -> None:
        """Learn from a job, and start or end a trial.

        Args:
            has_foreground: whether there is interactive traffic, which a needless trial would delay.
        """
        phase = sample.phase
        was_full = phase.full_at >= sample.sent_at
        sample.seconds = now - sample.sent_at if succeeded and was_full else 0.0
        if succeeded:
            self._record_order(sample, now)
        while phase.pending and (seconds := phase.pending[0].seconds) is not None:
            phase.pending.popleft()
            if seconds:
                phase.seconds.append(seconds)
                phase.samples += 1
        if phase is not self._active or len(phase.seconds) < _fewest_samples(phase):
            return
        if self._trial is not None:
            self._judge(self._trial, MIN_SLOT_GAIN_BESIDE_REQUESTS if has_foreground else MIN_SLOT_GAIN)
        elif self._has_rested(has_foreground=has_foreground):
            self._start_trial()

    def record_overload(self, sample: Sample) -> None:
        """End the trial in which the server has refused or failed a job."""
        if sample.phase is self._trial:
            self._end_trial(sample.phase, self._base.size)

    def _record_order(self, sample: Sample, now: float) -> None:
        """Note what the order in which jobs end shows about how many the server runs at once."""
        if now - self._batch_ended_at > SAME_BATCH_SECONDS:
            self._batch_ended_at = now
            self._batch = 0
        self._batch += 1
        phase = sample.phase
        phase.largest_batch = max(phase.largest_batch, min(self._batch, phase.size))
        phase.was_overtaken |= bool(phase.pending) and phase.pending[0].sent_at < sample.sent_at

    def _has_rested(self, *, has_foreground: bool) -> bool:
        """Return whether the next trial is due. A window that has just grown needs no rest."""
        turns = REST_TURNS[-1 if has_foreground else min(self._rests, len(REST_TURNS)) - 1] if self._rests else 0
        return self._base.samples - self._rest_from >= turns * self._base.size

    def _start_trial(self) -> None:
        """Try a larger window, or a smaller one if the last larger one has not helped."""
        size = self._base.size
        is_smaller = (self._rests % 2 and size > 1) or size == MAX_SIZE
        size = int(SMALLER_SHARE * size) if is_smaller else min(2 * size, MAX_SIZE)
        self._trial = _Phase(size)
        self._activate(self._trial)

    def _judge(self, trial: _Phase, min_gain: float) -> None:
        """End a trial once it is clear which size between the two gives the throughput of the larger one."""
        small, large = sorted((self._base, trial), key=lambda phase: phase.size)
        spread = sqrt(_relative_variance(small, large))
        if small.size == large.largest_batch == 1 and not large.was_overtaken and spread >= MIN_SPREAD:
            # The order of such jobs shows a single slot much sooner than their mean does.
            if spread * len(large.seconds) >= SERIAL_EVIDENCE:
                self._end_trial(trial, 1)
            else:
                self._activate(large)
            return
        useful = large.size * fmean(small.seconds) / fmean(large.seconds)
        error = _relative_error(small, large)

        def size_at(standard_errors: float) -> int:
            """Return the size that is right if the estimate is off by this much."""
            size = min(ceil(useful * exp(standard_errors * error) - min_gain), large.size)
            return max(size, large.largest_batch) if size > small.size else small.size  # no job of a batch has queued

        lowest = size_at(-STANDARD_ERRORS)
        rarer = min(small, large, key=lambda phase: len(phase.seconds))
        if lowest == size_at(STANDARD_ERRORS) or error < PRECISION or len(rarer.seconds) == SAMPLES:
            self._end_trial(trial, size_at(0.0))
        elif trial is large and lowest > small.size:
            self._end_trial(trial, size_at(-1.0))  # the next trial corrects a window that is too small
        elif len(self._active.seconds) >= min(2 * len(rarer.seconds), SAMPLES):
            self._activate(rarer)

    def _end_trial(self, trial: _Phase, size: int) -> None:
        """Go on with this size."""
        self._trial = None
        self._rests = 0 if size > self._base.size else self._rests + 1
        if size != self._base.size:
            self._base = trial if size == trial.size else _Phase(size)
        self._rest_from = self._base.samples
        self._activate(self._base)

    def _activate(self, phase: _Phase) -> None:
        """Send the next jobs under a size."""
        if phase is not self._active:
            self._active = phase
            phase.warm_up = phase.size
            phase.full_at = -inf


def _fewest_samples(phase: _Phase) -> int:
    """Return the response times that cover one turn of a window, so that each place in a batch is among them."""
    return min(max(phase.size, MIN_SAMPLES), SAMPLES)


def _relative_variance(*phases: _Phase, prior: float = 0.0) -> float:
    """Return the pooled variance of the response times, relative to their means. The prior counts as one sample."""
    squares = prior
    for phase in phases:
        mean = fmean(phase.seconds)
        squares += fsum((seconds / mean - 1.0) ** 2 for seconds in phase.seconds)
    return squares / (sum(len(phase.seconds) - 1 for phase in phases) + 1)


def _relative_error(*phases: _Phase) -> float:
    """Return the relative standard error of the ratio of two mean response times."""
    variance = _relative_variance(*phases, prior=PRIOR_VARIANCE)
    return sqrt(variance * fsum(1 / len(phase.seconds) for phase in phases))
