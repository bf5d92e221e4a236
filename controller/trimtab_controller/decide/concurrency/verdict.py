"""Judge a trial: by its errors first, then by the SLO, and then by its throughput.

By Little's law, a limit of L allows L / R requests a second, where R is the mean response time. A step up that leaves R
alone has bought throughput, and a step down that shortens R in proportion has cost none.
That does not hold for a limit that gateways keep requests from reaching, so the measured throughput decides there.
"""

from enum import Enum, auto
from math import expm1, log

from trimtab_controller.decide.concurrency.context import Context
from trimtab_controller.decide.concurrency.evidence import (
    MIN_TURNS,
    effective_limit,
    fails_more,
    full_responses,
    has_enough_responses,
    is_held_below_limit,
    standard_error,
)
from trimtab_controller.model.concurrency_state import Goal, Measurement, Trial
from trimtab_controller.model.reason import Code, Reason

MIN_ELASTICITY = 0.22
"""The share of a step that must show as throughput: 8 % for a step of 40 %. Lower buys less with more latency."""
NEAR_SLO_RATIO = 0.8
"""Above this share of the latency target, even a return to the baseline must buy throughput, as it risks the SLO."""
OVER_SLO_ELASTICITY = 0.3
"""The further share that growth must bring while the SLO is missed, in case a lower limit could meet it after all."""
CLEAR_Z = 1.75
"""A difference of this many standard errors ends a trial early. Fewer end more trials on noise."""
MIN_TOKEN_ELASTICITY = 0.1
"""The share of a step that must show in a token latency. That rests on many tokens, so it has little noise."""
EXPECTED_FAILURES = 15
"""A trial against errors lasts until this many would have occurred. With fewer, even none would prove nothing."""
OVERWHELMED_ERROR_RATIO = 0.5
"""Above this error ratio, the servers may be so far beyond their capacity that one step makes no difference."""
SAME_WITHIN = 0.05
"""A smaller relative difference is reported as none."""


class Verdict(Enum):
    """What to do about a trial. `GO_LOWER` takes another step, and still compares with the limit before the first."""

    WAIT = auto()
    KEEP = auto()
    UNDO = auto()
    GO_LOWER = auto()


class Comparison:
    """A trial beside the limit before it. Ratios are logarithmic, and those of the higher limit to the lower one."""

    def __init__(self, trial: Trial, tried: Measurement, context: Context) -> None:
        self._trial = trial
        self._tried = tried
        self._context = context
        self._is_increase = trial.goal is Goal.THROUGHPUT
        self._is_growth = self._is_increase and context.limit > context.bounds.baseline
        self._low = trial.previous if self._is_increase else tried
        self._high = tried if self._is_increase else trial.previous
        self._lower_wins = Verdict.UNDO if self._is_increase else Verdict.KEEP
        self._higher_wins = Verdict.KEEP if self._is_increase else Verdict.UNDO
        self._previous_limit = effective_limit(trial.previous, trial.previous_limit)
        self._step = abs(log(context.limit / self._previous_limit))

    def judge(self) -> Verdict:
        """Return what the requests so far say about the trial."""
        context = self._context
        added_errors = self._high.error_ratio - self._low.error_ratio
        if added_errors > context.spec.slo.errors and fails_more(self._high, self._low):
            return self._lower_wins
        if self._trial.goal is Goal.ERRORS:
            return self._judge_remaining_errors()
        if not has_enough_responses(self._tried, context.limit):
            return Verdict.WAIT
        if self._is_growth and context.misses_target(self._high) and not context.misses_slo(self._low):
            return Verdict.UNDO
        if context.misses_slo(self._high):
            return self._judge_missed_slo()
        is_near_slo = context.spec.slo.sets_latency_target and self._high.slo_ratio > NEAR_SLO_RATIO
        return self._judge_throughput() if context.is_adaptive or is_near_slo else self._higher_wins

    def meets_slo_for_free(self) -> bool:
        """Return whether a decrease for the SLO has met it at full throughput, and a step back may miss it."""
        if self._trial.goal is not Goal.SLO or not self._tried.responses:
            return False
        is_needed = log(self._tried.slo_ratio / NEAR_SLO_RATIO) + self._step > 0.0
        return is_needed and not self._context.misses_slo(self._tried) and self._surplus <= 0.0

    def describe(self) -> Reason:
        """Return what was tried and what it showed."""
        tried = self._tried
        previous = self._trial.previous
        limit = self._context.limit
        findings = []
        if self._trial.goal is Goal.ERRORS or fails_more(self._high, self._low):
            findings.append(f"{100 * tried.error_ratio:.0f} % failed instead of {100 * previous.error_ratio:.0f} %")
        else:
            latency = tried.mean_seconds / previous.mean_seconds
            throughput = self._throughput_ratio
            findings.append(_describe_ratio(throughput, "less throughput", "same throughput", "more throughput"))
            findings.append(_describe_ratio(latency, "faster", "same latency", "slower"))
            if self._context.misses_target(tried) or self._context.misses_target(previous):
                findings.append("over the SLO" if self._context.misses_target(tried) else "within the SLO")
        return Code.LimitTried(limit=limit, previous=self._trial.previous_limit, result=", ".join(findings))

    def _judge_remaining_errors(self) -> Verdict:
        """Judge a decrease that has not reduced the errors so far."""
        attempts = self._tried.attempts
        if attempts < MIN_TURNS * self._context.limit or attempts * self._high.error_ratio < EXPECTED_FAILURES:
            return Verdict.WAIT
        return Verdict.GO_LOWER if self._tried.error_ratio > OVERWHELMED_ERROR_RATIO else Verdict.UNDO

    def _judge_missed_slo(self) -> Verdict:
        """Give up throughput only for a limit that meets the SLO, and not by chance."""
        if self._context.spec.slo.tokens:
            slowdown = log(self._high.slo_ratio / self._low.slo_ratio)
            is_faster = slowdown > MIN_TOKEN_ELASTICITY * self._step
        else:
            slowdown = self._slowdown
            is_faster = slowdown > self._noise
            if is_faster and slowdown < CLEAR_Z * self._noise and not self._is_complete:
                return Verdict.WAIT
        if not self._context.misses_slo(self._low):
            if is_faster:
                return self._lower_wins
            return self._higher_wins if self._is_complete else Verdict.WAIT
        if not self._is_increase and is_faster and self._could_meet_slo(slowdown):
            return Verdict.GO_LOWER if self._surplus > 0.0 else Verdict.KEEP
        return self._judge_throughput()

    def _could_meet_slo(self, slowdown: float) -> bool:
        """Return whether the lowest limit would meet the SLO, if the latency went on falling as it has."""
        limit = self._context.limit
        steps_left = (limit - self._context.bounds.lowest) / max(self._previous_limit - limit, 1.0)
        return self._low.slo_ratio * (1.0 - steps_left * expm1(slowdown)) <= 1.0

    def _judge_throughput(self) -> Verdict:
        """Choose the higher limit if its throughput is worth its latency."""
        if abs(self._surplus) < CLEAR_Z * self._noise and not self._is_complete:
            return Verdict.WAIT
        return self._higher_wins if self._surplus > self._margin() else self._lower_wins

    def _margin(self) -> float:
        """Return the surplus that the higher limit needs. Leaving the configured limit bears the burden of proof."""
        if self._is_growth:
            is_slow = self._context.misses_slo(self._high)
            return self._noise + OVER_SLO_ELASTICITY * self._step if is_slow else self._noise
        return 0.0 if self._is_increase or self._context.is_adaptive else -self._noise

    @property
    def _slowdown(self) -> float:
        return log(self._high.mean_seconds / self._low.mean_seconds)

    @property
    def _throughput_ratio(self) -> float:
        """The trial's measured throughput, relative to that before it. This ratio is not logarithmic."""
        tried = self._tried
        previous = self._trial.previous
        if tried.throughput and previous.throughput:
            return tried.throughput / previous.throughput
        # The queue's counters give the exact mean of the requests in flight.
        usage = tried.usage / previous.usage if previous.usage else 1.0
        return usage * self._context.limit / self._trial.previous_limit * previous.mean_seconds / tried.mean_seconds

    @property
    def _surplus(self) -> float:
        """The throughput that the higher limit allows, beyond what it must bring."""
        gain = self._step - self._slowdown
        if is_held_below_limit(self._high):
            gain = log(self._throughput_ratio) if self._is_increase else -log(self._throughput_ratio)
        return gain - MIN_ELASTICITY * self._step

    @property
    def _noise(self) -> float:
        return standard_error(self._low, self._high)

    @property
    def _is_complete(self) -> bool:
        """Whether a longer trial would hardly reduce the noise."""
        needed = min(self._trial.previous.responses, full_responses(self._tried, self._context.limit))
        return self._tried.responses >= needed


def _describe_ratio(ratio: float, lower: str, same: str, higher: str) -> str:
    """Return a phrase such as "38 % slower"."""
    difference = abs(ratio - 1.0)
    if difference < SAME_WITHIN:
        return same
    direction = higher if ratio > 1.0 else lower
    return f"{100 * difference:.0f} % {direction}"
