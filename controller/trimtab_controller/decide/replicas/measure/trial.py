"""Find out whether more replicas fix an SLO violation that no queue explains, by adding some.

A server that queues without a metric for it looks like one with a slow dependency. Only the response time at a lower
load per replica tells them apart, so a trial lowers that load by a bounded step, and then compares.
"""

from dataclasses import replace
from math import sqrt

from trimtab_controller.decide.replicas.measure.observation import Observation
from trimtab_controller.model.capacity_state import Trial, TrialPhase

BACKOFF_FACTOR = 0.9
"""The share of an overloaded replica's throughput that is planned with. Higher saves replicas, but overloads again."""
MIN_LOAD_SHARE = 0.6
"""One trial lowers the load per replica to this share at most. Lower spends more on a slow dependency."""
CLEAR_CHANGE = 0.8
"""A response time has changed once it is below this share of the earlier one, or above its inverse."""
BACKLOG_GROWTH = 0.05
"""A response time that grows by this many seconds per second shows that requests arrive faster than they finish."""
SETTLE_LAGS = 2.0
"""A changed response time is watched for this many measurement lags. Fewer add replicas while a backlog drains."""
MEMORY_SECONDS = 3600.0
"""How long the last overload and the usual response times count. Shorter gets used to a passing slowdown."""
MIN_IN_FLIGHT = 0.5
"""No replica is planned with fewer requests in flight, since even a server with one slot then has little queueing."""


def start_trial(observed: Observation, peak: float) -> Trial:
    """Begin a trial from the highest throughput that the violation may still reflect."""
    return Trial(
        started_at=observed.at,
        since=observed.at,
        replicas=observed.replicas,
        overload=peak,
        baseline=peak,
        lowest_baseline=MIN_LOAD_SHARE * peak,
        target=peak,
        response_seconds=observed.response_seconds,
    )


def repeat_trial(observed: Observation, peak: float, bound: float) -> Trial:
    """Begin a trial within the bound of an earlier one, so that a violation that comes and goes adds up no replicas."""
    trial = start_trial(observed, max(peak, bound))
    return replace(trial, replicas=0, overload=peak, lowest_baseline=max(bound, MIN_LOAD_SHARE * peak))


def continue_trial(trial: Trial, observed: Observation, peak: float) -> Trial:
    """Return the trial after a tick that violates the SLO. A failed one resumes when the response time rises."""
    trial = replace(trial, overload=max(trial.overload, observed.throughput))
    if trial.has_failed and not trial.replicas and observed.at - trial.since > MEMORY_SECONDS:
        trial = start_trial(observed, peak)  # the violation has stayed, so it is not the one that came and went
    if trial.has_failed:
        if not _is_slower(trial, observed):
            return trial
        trial = replace(trial, phase=TrialPhase.ADDING)
    if observed.replicas <= trial.replicas:  # the throughput also falls when clients wait for slower responses
        trial = replace(trial, replicas=observed.replicas, baseline=peak, lowest_baseline=MIN_LOAD_SHARE * peak)
        trial = _enter(TrialPhase.ADDING, trial, observed)
    if observed.throughput > BACKOFF_FACTOR * trial.baseline:  # the added replicas are as full as the others were
        trial = _enter(TrialPhase.ADDING, replace(trial, baseline=max(trial.baseline, observed.throughput)), observed)
    if observed.at - trial.started_at <= observed.lag_seconds:  # the mean is still catching up with the violation
        trial = replace(trial, response_seconds=max(trial.response_seconds, observed.response_seconds))
    lowest = MIN_LOAD_SHARE * trial.baseline
    trial = replace(trial, target=max(BACKOFF_FACTOR * peak / _severity(trial, observed), lowest))
    is_exhausted = BACKOFF_FACTOR * peak <= lowest or is_nearly_idle(observed.in_flight)
    return _judge(trial, observed, peak) if is_exhausted or _is_cut_short(trial, observed, peak) else trial


def _is_cut_short(trial: Trial, observed: Observation, peak: float) -> bool:
    """Return whether a retry has reached the maximum, where it would otherwise stay without a verdict."""
    has_taken_one_step = BACKOFF_FACTOR * peak <= MIN_LOAD_SHARE * trial.overload
    has_settled = BACKOFF_FACTOR * peak <= observed.throughput
    return observed.is_at_maximum and has_taken_one_step and has_settled and not trial.has_helped


def _severity(trial: Trial, observed: Observation) -> float:
    """Return by how much more the load must fall because of a hidden backlog. A reported one is part of the demand.

    It grows with the violation's size and duration, so that a short spike adds few replicas.
    """
    if observed.has_backlog:
        return 1.0
    duration_share = min((observed.at - trial.started_at) / observed.lag_seconds, 1.0)
    return sqrt(1.0 + duration_share * max(observed.slo_ratio - 1.0, 0.0))


def is_nearly_idle(in_flight: float) -> bool:
    """Return whether a replica has too few requests in flight for more replicas to be tried. 0 means unknown."""
    return 0.0 < BACKOFF_FACTOR * in_flight <= MIN_IN_FLIGHT


def _judge(trial: Trial, observed: Observation, peak: float) -> Trial:
    """Take another step if the last one has helped or the replicas are still full, and otherwise give up."""
    if observed.response_seconds < CLEAR_CHANGE * trial.response_seconds:
        return _enter(TrialPhase.IMPROVING, trial, observed)
    settle_seconds = SETTLE_LAGS * observed.lag_seconds
    elapsed_seconds = observed.at - trial.since
    if trial.phase is not TrialPhase.ADDING and elapsed_seconds < settle_seconds:
        return trial
    if trial.phase is TrialPhase.IMPROVING:
        next_step = start_trial(observed, max(peak, MIN_LOAD_SHARE * trial.baseline))
        return replace(next_step, replicas=trial.replicas, overload=trial.overload, has_helped=True)
    if observed.response_seconds - trial.response_seconds > BACKLOG_GROWTH * max(elapsed_seconds, settle_seconds):
        # A dependency that has become slower stays so, whereas a backlog keeps growing.
        has_backlog = trial.phase is TrialPhase.GROWING
        return start_trial(observed, peak) if has_backlog else _enter(TrialPhase.GROWING, trial, observed)
    is_inconclusive = trial.phase is TrialPhase.GROWING or _is_slower(trial, observed)
    if is_inconclusive and trial.baseline > trial.lowest_baseline:
        return _enter(TrialPhase.ADDING, replace(trial, baseline=trial.lowest_baseline), observed)
    return _enter(TrialPhase.FAILED, trial, observed)


def _is_slower(trial: Trial, observed: Observation) -> bool:
    """Return whether the response time has clearly risen, as when requests have become more expensive."""
    return CLEAR_CHANGE * observed.response_seconds > trial.response_seconds


def _enter(phase: TrialPhase, trial: Trial, observed: Observation) -> Trial:
    """Begin a phase, in which the response time is compared with the current one."""
    return replace(trial, phase=phase, since=observed.at, response_seconds=observed.response_seconds)
