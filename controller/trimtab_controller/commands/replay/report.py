"""Text and JSON reports of a backtest: the conclusion first, then the caveats."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from math import isnan
from typing import Any

from trimtab_controller.commands.table import table
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.backtest import BacktestResult
from trimtab_controller.replay.scale_to_zero import ScaleToZeroEstimate
from trimtab_controller.replay.simulator import Run

RUN_TITLES = {
    "ran": "what ran",
    "policy": "with this policy",
    "hpa": "the HPA as it is",
    "fixed": "best fixed target",
    "last_week": "last week's load",
}
MIN_GAIN_RATIO = 0.02
"""Savings below this share of the replica-hours are reported as no gain, being within the model's error."""


def as_json(result: BacktestResult) -> dict[str, Any]:
    """Convert a backtest result to a JSON object, with null for unknown values."""
    history = result.history
    capacity = result.capacity
    trust = result.trust
    return {
        "policy": result.policy,
        "from": history.begins - MINUTE,
        "to": history.begins + MINUTE * (len(history) - 1),
        "covered": round(result.covered, 4),
        "capacity": capacity and {"per_second": _json_number(capacity.per_second), "reached": capacity.reached},
        "warm_up_seconds": result.warm_up,
        "trust": trust and {"minutes": trust.minutes, "right": trust.right},
        "runs": {
            name: (run := result.runs.get(name))
            and {
                "replica_hours": round(run.hours, 2),
                "minutes_over_slo": run.minutes_over,
                "minutes_unknown": run.minutes_unknown,
            }
            for name in RUN_TITLES
        },
        "series": {
            "at": [history.begins + MINUTE * minute for minute in range(len(history))],
            "per_second": [_json_number(load) for load in history.load],
            **{
                name: [_json_number(count) for count in result.runs[name].replicas]
                for name in ("ran", "policy")
                if name in result.runs
            },
        },
        "sleep": result.slept
        and {
            "idle_after_seconds": result.slept.idle_after,
            "replica_hours": round(result.slept.hours, 2),
            "wakes": result.slept.wakes,
            "requests_waiting": result.slept.waited,
        },
        "notes": list(result.notes),
    }


def as_text(result: BacktestResult, gpu_hour: float | None) -> str:
    """Render a backtest result as text: a heading, the comparison table and the conclusions."""
    header, rows = comparison_table(result)
    return "\n".join(
        [
            f"{result.policy}  {describe_period(result)}",
            "",
            table(header, rows, "  "),
            "",
            *conclusions(result, gpu_hour),
        ]
    )


def describe_period(result: BacktestResult) -> str:
    """Describe the length, end and data coverage of the backtested history."""
    span = len(result.history) / 1440
    last = result.history.begins + MINUTE * (len(result.history) - 1)
    ends = datetime.fromtimestamp(last, UTC).strftime("%Y-%m-%d %H:%M UTC")
    length = f"{span:.1f} days" if span >= 1.0 else f"{24 * span:.1f} hours"
    return f"{length} until {ends}, {result.covered:.0%} of the minutes  (nothing was changed)"


def comparison_table(result: BacktestResult) -> tuple[list[str], list[tuple[str, ...]]]:
    """Build the header and rows that compare each run's hours, SLO violation minutes and replica range."""
    runs = result.runs
    gpus = result.gpus or 1.0
    hours = [gpus * run.hours for run in runs.values()]
    rows = [
        ("GPU-hours" if result.gpus else "replica-hours", *(f"{n:,.0f}" if n >= 10 else f"{n:.1f}" for n in hours)),
        (
            f"minutes over the SLO{' (mean)' if result.means else ''}",
            *(f"{run.minutes_over:,}" for run in runs.values()),
        ),
        ("fewest replicas", *(f"{min(_known_replica_counts(run), default=0):.0f}" for run in runs.values())),
        ("most replicas", *(f"{max(_known_replica_counts(run), default=0):.0f}" for run in runs.values())),
    ]
    return ["", *(RUN_TITLES[name] for name in runs)], rows


def saved_hours(result: BacktestResult) -> float:
    """Return the replica-hours that the policy saves over the actual run, in minutes whose SLO outcome is
    predictable.
    """
    ran = result.runs["ran"]
    policy = result.runs["policy"]
    minutes = zip(ran.replicas, policy.replicas, policy.over, strict=True)
    return sum(before - after for before, after, over in minutes if over is not None and not isnan(before)) / 60.0


def conclusions(result: BacktestResult, gpu_hour: float | None) -> Iterator[str]:
    """Yield the report's sentences: the savings, the estimated capacity, the holdout accuracy and the caveats."""
    ran = result.runs["ran"]
    policy = result.runs.get("policy")
    trust = result.trust
    if policy is not None and ran.hours:
        yield _describe_gain(result, gpu_hour)
        if result.target is not None:
            yield from _describe_fixed_target(result, result.target)
    if result.slept is not None and result.slept.hours > MIN_GAIN_RATIO * (policy or ran).hours:
        yield _describe_scale_to_zero(result, result.slept, gpu_hour)
    yield _describe_capacity(result)
    if trust is not None and trust.minutes:
        missed = f", and missed {trust.missed} of the {trust.broken} bad ones" if trust.broken else "; none was bad"
        apart = f"{trust.minutes / 1440:.1f} days" if trust.minutes >= 1440 else f"{trust.minutes} minutes"
        yield (
            f"Can you trust it?  On {apart} that it had not seen, "
            f"it was right about the SLO in {trust.right / trust.minutes:.1%} of the minutes{missed}."
        )
    if policy is not None and policy.minutes_unknown:
        share = policy.minutes_unknown / len(policy.over)
        yield (
            f"Not counted: {share:.1%} of the minutes. They have no figures, "
            "or need more load on a replica than yours ever had."
        )
    yield from (f"Note: {note}." for note in result.notes)


def _describe_gain(result: BacktestResult, gpu_hour: float | None) -> str:
    """Describe in one sentence how the policy's cost and SLO violations compare with the actual run."""
    ran = result.runs["ran"]
    policy = result.runs["policy"]
    saved = saved_hours(result)
    both = zip(ran.over, policy.over, strict=True)
    share = saved / ran.hours
    fewer = round(sum(was - one for was, one in both if was is not None and one is not None))
    if abs(share) < MIN_GAIN_RATIO and fewer <= 0:
        return "No gain here: this policy would have saved nothing."
    money = f", about {abs(saved) * (result.gpus or 1.0) * gpu_hour:,.0f} dollars" if gpu_hour else ""
    if share >= MIN_GAIN_RATIO:
        worse = f", with {-fewer} more minutes over the SLO" if fewer < 0 else ""
        return f"It would have saved {share:.0%} of the replica-hours{money}{worse}."
    if fewer <= 0:
        return (
            f"No gain here: this policy would have needed {-share:.0%} more replica-hours{money}, "
            "and kept the SLO no better."
        )
    cost = f" for {-share:.0%} more replica-hours{money}" if share <= -MIN_GAIN_RATIO else ""
    return f"It would have kept the SLO in {fewer} more minutes{cost}."


def _describe_scale_to_zero(result: BacktestResult, slept: ScaleToZeroEstimate, gpu_hour: float | None) -> str:
    """Describe what scale to zero would save, and the cold starts that it would cause."""
    hours = slept.hours * (result.gpus or 1.0)
    money = f", about {hours * gpu_hour:,.0f} dollars" if gpu_hour else ""
    what = f"{hours:,.0f} {'GPU' if result.gpus else 'replica'}-hours"
    wakes = f"{slept.wakes:,} wakes, and {slept.waited:,} requests would have waited, up to {result.warm_up:.0f} s"
    return f"`minReplicas: 0` with `idleAfter: {slept.idle_after / 60:g}m` would save {what} of that{money}: {wakes}."


def _describe_fixed_target(result: BacktestResult, target: float) -> Iterator[str]:
    """Yield a sentence if a fixed target does as well as the policy on the held-out second half of the history."""
    half = len(result.history) // 2
    ours, fixed = (result.runs[name].part(half, len(result.history)) for name in ("policy", "fixed"))
    if fixed.minutes_over <= ours.minutes_over and fixed.hours <= (1.0 + MIN_GAIN_RATIO) * ours.hours:
        yield f"An HPA or KEDA with a fixed target of {target:.3g} requests/s for each replica would have done as well."


def _describe_capacity(result: BacktestResult) -> str:
    """Describe the estimated throughput of one replica within the SLO, and whether its limit was observed."""
    capacity = result.capacity
    history = result.history
    if capacity is None:
        return "What one replica serves is not known: the SLO was never seen to hold for ten minutes under load."
    read, written = history.per_request
    tokens = f"{read:,.0f} tokens read and {written:,.0f}" if read else f"{written:,.0f} tokens"
    size = f" ({tokens} written each)" if history.tokens else ""
    if capacity.reached:
        return (
            f"One replica serves {capacity.per_second:.3g} requests/s{size} within the SLO; "
            f"a new one takes {result.warm_up:.0f} s."
        )
    served = f"One replica has served {capacity.per_second:.3g} requests/s{size} within the SLO; more was never tried."
    fewest = min(_known_replica_counts(result.runs.get("policy", result.runs["ran"])), default=0.0)
    if (less := capacity.proven_rps(fewest)) < (1.0 - MIN_GAIN_RATIO) * capacity.per_second:
        return f"{served} In a fleet of {fewest:.0f}, peaks even out less: each is trusted with {less:.3g}."
    return served


def _known_replica_counts(run: Run) -> list[float]:
    """Return a run's per-minute replica counts, without the unknown minutes."""
    return [count for count in run.replicas if not isnan(count)]


def _json_number(value: float) -> float | int | None:
    """Convert a float for JSON: NaN to None, whole numbers to int, and others rounded to four decimals."""
    return None if isnan(value) else int(value) if value == int(value) else round(value, 4)
