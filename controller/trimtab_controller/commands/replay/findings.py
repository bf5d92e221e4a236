"""The sentences of a backtest's report. Every number in them is in a table, or compares two cells of one."""

from collections.abc import Iterator

from trimtab_controller.commands.replay.report import RUN_TITLES, Direction, Report, RunFigures, SloSource
from trimtab_controller.commands.replay.tables import describe_change, format_count, format_number, format_range
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.measurements import is_mostly_queued
from trimtab_controller.replay.suggest import MIN_SAVING_RATIO
from trimtab_controller.replay.validation import Doubt

DOUBTS = {
    Doubt.MISSED_VIOLATIONS: "the model missed most violations in the held-out minutes",
    Doubt.FALSE_ALARMS: "most violations that the model predicted for the held-out minutes did not happen",
    Doubt.UNEXPLAINED_VIOLATIONS: "the model cannot predict most of the measured violations from the load",
    Doubt.EXCLUDED_MINUTES: "too many minutes are excluded",
}
ALTERNATIVES = ("hpa", "fixed", "last_week")


def findings(report: Report) -> Iterator[str]:
    """Yield the conclusions: the measured violations, the policy's effect, what would do better, and the validation."""
    yield _describe_measured_violations(report)
    if "policy" in report.runs:
        yield _describe_policy(report)
        yield from _describe_best_alternative(report)
    yield from _describe_shortage(report)
    if "scale_to_zero" in report.runs:
        yield _describe_scale_to_zero(report)
    yield _describe_reliability(report)


def notes(report: Report) -> Iterator[str]:
    """Yield the caveats, as clauses."""
    if report.slo_source is SloSource.HISTORY and is_mostly_queued(report.result.history):
        yield "requests were queued most of the time, so the derived SLO may hide an overload"
    yield from report.result.notes


def suggestions(report: Report) -> Iterator[str]:
    """Yield the suggested changes with their effects, or the reason why there is none."""
    if report.trials is None:
        return
    suggested = [trial for trial in report.trials if trial.suggested]
    for trial in suggested:
        lead = "Suggested" if trial is suggested[0] else "After that"
        cost = _compare_cost(report, trial.before, trial.after)
        violations = _compare_violations(report, trial.before, trial.after)
        yield f"{lead}: {describe_change(trial.change)}. It would use {cost}. {violations}"
    if not suggested:
        yield _explain_no_suggestion(report)


def _explain_no_suggestion(report: Report) -> str:
    """Say what to do instead of a simulated change, or why no change is suggested."""
    if _is_short_of_replicas(report):
        return f"Suggested: run at least {report.replicas_needed} replicas at the peak, and then backtest again."
    if "scale_to_zero" in report.runs and report.result.rules.idleAfter is None:
        return "Suggested: scale to zero, if the cold starts are acceptable."
    if report.trials:
        return "No suggestion: none of the changes tried reduces the violations, or the cost without more violations."
    if "policy" not in report.runs:
        return "No change was tried, because a replica's capacity is unknown."
    return (
        "No change was tried: maxReplicas did not cause violations, none recur at the same time of day, "
        "and the quiet hours need minReplicas."
    )


def _describe_measured_violations(report: Report) -> str:
    """State how often the actual fleet violated the SLO."""
    minutes = report.runs["ran"].violation_minutes.value
    if not minutes:
        return "The SLO was met in every minute with data."
    return f"The SLO was violated in {format_count(minutes, 'minute')}."


def _describe_policy(report: Report) -> str:
    """Compare the policy's cost and SLO violations with those of the actual run."""
    actual = report.runs["ran"]
    policy = report.runs["policy"]
    if policy.run.has_same_replicas(actual.run):
        return "This policy would have run the same replicas, with the same result."
    cost = _compare_cost(report, actual, policy)
    return f"This policy would have used {cost}. {_compare_violations(report, actual, policy)}"


def _compare_cost(report: Report, before: RunFigures, after: RunFigures) -> str:
    """Describe the change in hours and dollars between two runs, as a noun phrase."""
    old = before.hours.value
    new = after.hours.value
    figures = f"{format_number(new)} instead of {format_number(old)}"
    if not old or abs(new - old) < MIN_SAVING_RATIO * old:
        return f"about the same {report.unit} ({figures})"
    hours = f"{abs(new - old) / old:.0%} {'fewer' if new < old else 'more'} {report.unit} ({figures})"
    if before.cost is None or after.cost is None:
        return hours
    dollars = format_number(abs(after.cost.value - before.cost.value))
    return f"{hours}, {'saving' if new < old else 'adding'} ${dollars}"


def _compare_violations(report: Report, before: RunFigures, after: RunFigures) -> str:
    """Describe the change in violation minutes between two runs, or say that it is uncertain."""
    old = before.violation_minutes.value
    new = after.violation_minutes.value
    direction = report.direction(after, before)
    if direction is Direction.SAME:
        return "The violation minutes stay the same."
    spread = format_range(after.violation_minutes)
    range_text = f" (range {spread})" if spread else ""
    if new == old:
        return f"No change in violation minutes is predicted, but that is uncertain{range_text}."
    figures = f"from {format_number(old)} to about {format_number(new)}{range_text}"
    if direction is Direction.UNCERTAIN:
        return f"The effect on violation minutes is uncertain: {figures}."
    return f"Violation minutes {'fall' if direction is Direction.FEWER else 'rise'} {figures}."


def _describe_best_alternative(report: Report) -> Iterator[str]:
    """Name the best other autoscaler if it has fewer violations than the policy, or as few at no higher cost."""
    policy = report.runs["policy"]
    candidates = {
        name: report.runs[name]
        for name in ALTERNATIVES
        if name in report.runs and not report.runs[name].run.has_same_replicas(report.runs["ran"].run)
    }
    if not candidates:
        return
    name, best = min(candidates.items(), key=lambda item: (item[1].violation_minutes.value, item[1].hours.value))
    costs_no_more = best.hours.value <= (1.0 + MIN_SAVING_RATIO) * policy.hours.value
    extra_violations = best.violation_minutes.value - policy.violation_minutes.value
    figures = f"{format_count(best.violation_minutes.value, 'violation minute')} and {format_number(best.hours.value)}"
    if extra_violations <= 0 and costs_no_more:
        yield f'The column "{RUN_TITLES[name]}" does at least as well as this policy: {figures} {report.unit}.'
    elif extra_violations < 0:
        yield f'The column "{RUN_TITLES[name]}" has fewer violations at a higher cost: {figures} {report.unit}.'


def _is_short_of_replicas(report: Report) -> bool:
    """Return whether violations remain with the policy, and it does not get the replicas that the peak needs."""
    run = report.runs.get("policy", report.runs["ran"])
    if report.replicas_needed is None or not run.violation_minutes.value:
        return False
    is_lower_bound = report.result.peak_replicas_needed is None  # the simulation then does not know of the shortage
    return is_lower_bound or report.replicas_needed > max(run.most_replicas, report.result.rules.max.ceiling)


def _describe_shortage(report: Report) -> Iterator[str]:
    """Yield a sentence on the replicas that an overloaded fleet needs."""
    if _is_short_of_replicas(report):
        bound = "at least" if report.result.peak_replicas_needed is None else "about"
        yield f"The fleet is overloaded: the peak needs {bound} {report.replicas_needed} replicas."


def _describe_scale_to_zero(report: Report) -> str:
    """Describe what scale to zero would save, and the cold starts that it would cause."""
    estimate = report.result.scale_to_zero
    before = report.runs.get("policy", report.runs["ran"])
    cost = _compare_cost(report, before, report.runs["scale_to_zero"])
    setting = f"`minReplicas: 0` with `idleAfter: {estimate.idle_after / MINUTE:g}m`"
    cold_starts = (
        f"{format_count(estimate.waited, 'request')} would wait for {format_count(estimate.wakes, 'cold start')}"
    )
    return f"The service is often idle. Scale to zero ({setting}) would use {cost}; {cold_starts}."


def _describe_reliability(report: Report) -> str:
    """Say whether the estimates can be trusted, beginning with the held-out violations that the model found."""
    result = report.result
    if result.capacity is None:
        return (
            "Nothing was simulated, because the SLO was never met under sustained load. "
            "Either the fleet was always overloaded or idle, or the SLO is too strict."
        )
    score = result.holdout
    if score is None or not score.violations:
        validation = "The model could not be tested on held-out violations."
    else:
        violations = format_count(score.violations, "held-out violation minute")
        validation = (
            f"The model found {score.found:,} of {violations}, with {format_count(score.false_alarms, 'false alarm')}."
        )
    if not result.doubts:
        return validation
    reasons = "; ".join(DOUBTS[doubt] for doubt in result.doubts)
    return f"{validation} Do not trust the simulated columns: {reasons}."
