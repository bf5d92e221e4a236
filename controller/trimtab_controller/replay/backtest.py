"""The backtest of one service: the actual run, the simulated policy and baselines, and the model's accuracy."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from math import isnan

from trimtab_controller.decide.replicas.effective_spec import resolve_scaling
from trimtab_controller.decide.replicas.warmup import DEFAULT_WARM_UP_SECONDS
from trimtab_controller.model.metric_history import Column, MetricHistory
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.policy.base import Slo
from trimtab_controller.policy.schema import LoadPolicy, Scaling
from trimtab_controller.replay.admission import admission_caveats
from trimtab_controller.replay.baselines import best_fixed_target, simulate_last_week
from trimtab_controller.replay.capacity_fit import Capacity, breach_probabilities, fit_capacity
from trimtab_controller.replay.hpa_scaler import HpaScaler
from trimtab_controller.replay.policy_scaler import PolicyScaler
from trimtab_controller.replay.replica_model import ReplicaModel
from trimtab_controller.replay.scale_to_zero import ScaleToZeroEstimate, estimate_scale_to_zero
from trimtab_controller.replay.simulator import VIOLATION_THRESHOLD, Run, simulate
from trimtab_controller.replay.timeline import Timeline, build_timeline, slo_columns, warm_up_seconds
from trimtab_controller.scaler.kinds import HPA

MINUTES_PER_DAY = 1440
"""The number of history samples in a day."""
HOLDOUT_DIVISOR = 3
"""The last 1/N of the history is held out to test the capacity model. A larger holdout leaves less to fit on."""
SHORT_HISTORY_DAYS = 1.9
"""The report warns about a history shorter than this, which may lack a full daily cycle."""
MAX_GAP_RATIO = 0.1
"""The report warns if more than this share of the minutes has no data."""
CAPACITY_ERROR_RATIO = 0.1
"""The assumed relative error of the capacity estimate, for the sensitivity check."""
NOTABLE_VIOLATION_MINUTES_PER_DAY = 10
"""The report warns if that error would add more SLO violation minutes per day than this."""


@dataclass(frozen=True, slots=True)
class HoldoutScore:
    """How well the capacity model predicted SLO violations on held-out minutes.

    Args:
        minutes: the minutes evaluated.
        right: those predicted correctly.
        broken: those that violated the SLO.
        missed: the violations that were not predicted.
    """

    minutes: int
    right: int
    broken: int
    missed: int


@dataclass(frozen=True, slots=True)
class BacktestResult:
    """The result of backtesting one policy.

    Args:
        covered: the share of minutes that have data.
        capacity: the fitted capacity of a replica. If None, nothing was simulated.
        warm_up: a new replica's startup time in seconds.
        runs: the runs by name; `ran`, the actual one, is always present.
        target: the best fixed target, in requests/s per replica.
        gpus: the GPUs that one replica requests, if known.
        notes: caveats for the report.
        moves: the Unix time and description of each bound change that the policy would have made.
        slept: the additional savings from scale to zero.
        means: whether the SLO was evaluated on mean latency, for lack of a quantile.
    """

    policy: str
    history: Timeline
    covered: float
    capacity: Capacity | None
    warm_up: float
    trust: HoldoutScore | None
    runs: Mapping[str, Run]
    target: float | None = None
    gpus: float | None = None
    notes: tuple[str, ...] = ()
    moves: tuple[tuple[float, str], ...] = ()
    slept: ScaleToZeroEstimate | None = None
    means: bool = False


def run_backtest(policy: LoadPolicy, past: MetricHistory, autoscaler: HpaView | None = None) -> BacktestResult:
    """Fit a replica's capacity to a service's history, and simulate the policy and the baselines on it.

    Args:
        policy: the policy to test; it need not have been active.
        autoscaler: the service's current HPA or ScaledObject, if known.

    Raises:
        ValueError: the history has no request rates or no latencies.
    """
    past = past.trimmed()
    if not past.minutes:
        raise ValueError(
            "no request rates in this time: nobody sent a request, "
            "or `signals` does not fit this server (see `trimtab plan`)"
        )
    history = build_timeline(past, policy.spec.slo)
    if all(isnan(over) for over in history.over):
        raise ValueError("no response times in this time, so nothing tells whether the SLO held")
    covered = sum(history.seen) / len(history)
    notes = [
        *_history_caveats(history),
        *_slo_caveats(policy.spec.slo, past, history),
        *(() if policy.spec.admission is None else admission_caveats(past, policy.spec.slo)),
        *_assumption_caveats(policy, history, autoscaler),
    ]
    capacity = fit_capacity(history)
    rules = effective_scaling(policy, history, autoscaler)
    warm_up = warm_up_seconds(history) if rules.warmUp is None else rules.warmUp
    if warm_up is None:
        warm_up = DEFAULT_WARM_UP_SECONDS
        notes.append(f"no replica was seen to start: a new one is taken to need {warm_up:.0f} s (`scaling.warmUp`)")
    runs = {
        "ran": Run(history.actual_replicas, tuple(None if isnan(over) else float(over > 1.0) for over in history.over))
    }
    target = None
    moves = tuple[tuple[float, str], ...]()
    if capacity is not None:
        if not past.known(Column.CPU) and not policy.spec.spins:  # LLM servers never scale on CPU
            minutes = zip(history.load, history.ready, strict=True)
            utilization = tuple(load / max(ready, 1.0) / capacity.per_second for load, ready in minutes)
            history = replace(
                history, cpu=utilization, used=history.used if past.known(Column.CPU_USED) else utilization
            )
            notes.append("this Prometheus has no CPU figures: a replica is taken to use all of its CPU when it is full")
        bounds = rules.min.floor, rules.max.ceiling
        replica_model = ReplicaModel(history, capacity)
        policy_scaler = PolicyScaler(policy, rules, history, replica_model, autoscaler)
        runs["policy"] = simulate(history, capacity, warm_up, policy_scaler)
        moves = tuple(policy_scaler.moves)
        notes += _sensitivity_caveats(history, capacity, runs["policy"])
        if autoscaler is not None:
            hpa_scaler = HpaScaler(autoscaler, replica_model)
            if hpa_scaler.unsupported_metrics:
                what = (
                    f"{autoscaler.scaler.word} {autoscaler.name} also scales by "
                    f"{' and '.join(hpa_scaler.unsupported_metrics)}"
                )
                notes.append(
                    f"{what}, which this history does not tell: where that asks for more replicas, more would have run"
                )
            else:
                runs["hpa"] = simulate(history, capacity, warm_up, hpa_scaler)
        target, runs["fixed"] = best_fixed_target(history, capacity, warm_up, bounds, runs["policy"])
        if (weekly := simulate_last_week(history, capacity, warm_up, bounds)) is not None:
            runs["last_week"] = weekly
    gpus = next((count for count in reversed(past.column(Column.GPUS)) if not isnan(count)), None)
    slept = estimate_scale_to_zero(history, runs.get("policy", runs["ran"]), rules, warm_up)
    means = _uses_mean_latency(policy.spec.slo, past)
    if means:
        late = f"more than {100.0 * (1.0 - policy.spec.slo.quantile):.3g}% of the requests may miss it"
        notes.insert(0, f"this server tells mean response times only: where the mean keeps the SLO, {late}")
    return BacktestResult(
        policy=policy.key,
        history=history,
        covered=covered,
        capacity=capacity,
        warm_up=warm_up,
        trust=_score_on_holdout(history),
        runs=runs,
        target=target,
        gpus=gpus,
        notes=tuple(notes),
        moves=moves,
        slept=slept,
        means=means,
    )


def _uses_mean_latency(slo: Slo, past: MetricHistory) -> bool:
    """Return whether the latency SLO applies but must be checked against means, as the history has no quantile."""
    return slo.latency_applies and not past.known(Column.QUANTILE)


def _history_caveats(history: Timeline) -> Iterator[str]:
    """Yield warnings if the history is short or has many gaps."""
    if len(history) < SHORT_HISTORY_DAYS * MINUTES_PER_DAY:
        yield f"only {len(history) / 60:.3g} hours of history: no night, weekend or month's end may be in it"
    if (unseen := history.seen.count(False) / len(history)) > MAX_GAP_RATIO:
        yield f"{unseen:.0%} of the minutes have no figures: replica-hours leave out gaps of more than 10 minutes"


def _sensitivity_caveats(history: Timeline, capacity: Capacity, run: Run) -> Iterator[str]:
    """Yield a warning if a slightly lower capacity would add many SLO violation minutes to the run."""
    if not capacity.reached:
        return
    weaker = breach_probabilities(
        replace(capacity, rps_at_half_breach=(1.0 - CAPACITY_ERROR_RATIO) * capacity.rps_at_half_breach),
        history.load,
        run.serving,
    )
    peak = round(sum(max(one or 0.0, other or 0.0) for one, other in zip(run.over, weaker, strict=True)))
    if peak - run.minutes_over > NOTABLE_VIOLATION_MINUTES_PER_DAY * len(history) / MINUTES_PER_DAY:
        then = f"{peak:,} minutes are over the SLO with this policy, not {run.minutes_over:,}"
        yield f"what a replica serves is known to about {CAPACITY_ERROR_RATIO:.0%}: if it is so much less, {then}"


def _slo_caveats(slo: Slo, past: MetricHistory, history: Timeline) -> Iterator[str]:
    """Yield notes on SLO targets that have no data, and on minutes that violate the SLO through errors."""
    for name, (column, _) in slo_columns(past, slo).items():
        if not past.known(column):
            yield f"this history has no figures of `slo.{name}`: the SLO is judged without it"
    if minutes := sum(share > slo.max_error_ratio for share in history.failed):
        yield (
            f"in {minutes:,} minutes more than {100.0 * slo.max_error_ratio:.3g}% of the requests failed: "
            "they count as over the SLO (`slo.errors`)"
        )


def effective_scaling(policy: LoadPolicy, history: Timeline, autoscaler: HpaView | None) -> Scaling:
    """Return the scaling rules to simulate: the policy's, or defaults from the history, merged with the
    autoscaler's.
    """
    rules = policy.spec.scaling
    if rules is None:
        peak = _peak_replicas(history)
        given = {"scaleTargetRef": {"name": policy.metadata.name}, "minReplicas": min(2, peak), "maxReplicas": peak}
        rules = Scaling.model_validate(given)
    return resolve_scaling(rules, autoscaler, spins=policy.spec.spins)


def _peak_replicas(history: Timeline) -> int:
    """Return the highest replica count in the history, and at least 1."""
    return max([1, *(int(count) for count in history.actual_replicas if not isnan(count))])


def _assumption_caveats(policy: LoadPolicy, history: Timeline, autoscaler: HpaView | None) -> Iterator[str]:
    """Yield notes on what the simulation assumes when `scaling` is missing or the autoscaler is unknown."""
    rules = policy.spec.scaling
    if rules is None:
        peak = _peak_replicas(history)
        bounds = f"minReplicas {min(2, peak)} and maxReplicas {peak}, the most that ran"
        yield f"the policy has no `scaling`: played with {bounds}"
    elif autoscaler is None and rules.scaler != HPA:
        yield f"Kubernetes was not asked, so the {rules.scaler.metrics} of the {rules.scaler.word} are not known"


def _score_on_holdout(history: Timeline) -> HoldoutScore | None:
    """Fit capacity on the earlier part of the history and score its SLO predictions on the rest; None if it cannot
    fit.
    """
    holdout_minutes = len(history) // HOLDOUT_DIVISOR
    holdout_minutes = holdout_minutes // MINUTES_PER_DAY * MINUTES_PER_DAY or holdout_minutes
    first = len(history) - holdout_minutes
    capacity = fit_capacity(history.part(0, first))
    if capacity is None or not holdout_minutes:
        return None
    holdout = history.part(first, len(history))
    outcomes = [
        (predicted > VIOLATION_THRESHOLD, over > 1.0)
        for predicted, over in zip(
            breach_probabilities(capacity, holdout.load, holdout.ready), holdout.over, strict=True
        )
        if predicted is not None and not isnan(over)
    ]
    right = sum(predicted is violated for predicted, violated in outcomes)
    broken = [predicted for predicted, violated in outcomes if violated]
    return HoldoutScore(len(outcomes), right, len(broken), broken.count(False))
