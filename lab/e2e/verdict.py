"""Judge measurements, and format the results as a table."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from itertools import groupby
from math import inf

from lab.e2e.options import Scenario

OK = "ok"
"""The outcome of a request whose stream was complete."""
MAX_DELAY_SECONDS = 2.0
"""How long the gateway may take to follow a change in a pod's readiness."""
RECENT_SECONDS = 5.0
"""If a pod got no request for this long before its removal, the absence of later ones proves nothing."""
MAX_SERVICE_LOSS_RATIO = 0.05
"""If the Service loses more, the cluster is broken, and matching the Service proves nothing."""


class Route(StrEnum):
    """A way to reach the servers."""

    GATEWAY = "gateway"
    SERVICE = "service"


@dataclass(frozen=True, slots=True)
class Verdict:
    """The result of one check: what was measured on each route, and why it failed, if it did."""

    check: str
    gateway: str = "-"
    service: str = "-"
    failure: str = ""


@dataclass(frozen=True, slots=True)
class ScalingVerdict:
    """The result of one check of a scaling suite: what was measured, and why it failed, if it did."""

    check: str
    measured: str
    failure: str = ""


@dataclass(slots=True)
class Results:
    """The verdicts of a run so far."""

    gateway: list[tuple[Scenario, Verdict]] = field(default_factory=list)
    first_day: list[ScalingVerdict] = field(default_factory=list)
    scaling: list[ScalingVerdict] = field(default_factory=list)
    demand: list[ScalingVerdict] = field(default_factory=list)
    blocking: list[ScalingVerdict] = field(default_factory=list)
    workers: list[ScalingVerdict] = field(default_factory=list)
    threaded: list[ScalingVerdict] = field(default_factory=list)
    bare: list[ScalingVerdict] = field(default_factory=list)
    celery: list[ScalingVerdict] = field(default_factory=list)
    is_complete: bool = False

    @property
    def _scaling_suites(self) -> tuple[list[ScalingVerdict], ...]:
        with_fastapi = (self.scaling, self.demand, self.blocking, self.workers, self.threaded)
        return self.first_day, *with_fastapi, self.bare, self.celery

    @property
    def has_passed(self) -> bool:
        """Whether every selected check ran and passed."""
        failures = [verdict.failure for _, verdict in self.gateway]
        failures += [verdict.failure for verdicts in self._scaling_suites for verdict in verdicts]
        return self.is_complete and not any(failures)

    def format(self) -> str:
        """Format a table for each suite that ran."""
        parts = []
        if self.gateway:
            parts.append(format_results(self.gateway))
        parts += [format_scaling_results(verdicts) for verdicts in self._scaling_suites if verdicts]
        if not self.is_complete:
            parts.append("The run ended early, so some checks are missing.")
        return "\n\n".join(parts)


def judge_losses(check: str, outcomes: Mapping[Route, Counter[str]]) -> Verdict:
    """Require that the gateway lost no more requests than the Service."""
    sent = {route: outcomes[route].total() for route in Route}
    lost = {route: sent[route] - outcomes[route][OK] for route in Route}
    failure = ""
    if not all(sent.values()):
        failure = "no requests were sent"
    elif lost[Route.SERVICE] > MAX_SERVICE_LOSS_RATIO * sent[Route.SERVICE]:
        failure = f"the Service is no baseline: {_format_errors(outcomes[Route.SERVICE])}"
    elif lost[Route.GATEWAY] > lost[Route.SERVICE]:
        failure = _format_errors(outcomes[Route.GATEWAY])
    cells = {route: f"lost {lost[route]} of {sent[route]}" for route in Route}
    return Verdict(check, cells[Route.GATEWAY], cells[Route.SERVICE], failure)


def judge_removal(check: str, changed_at: float, arrivals: Mapping[Route, Sequence[float]]) -> Verdict:
    """Require that the gateway stopped sending requests to a pod in time after it stopped serving at `changed_at`."""
    delays = {route: max([changed_at, *arrivals[route]]) - changed_at for route in Route}
    failure = ""
    if not any(changed_at - RECENT_SECONDS <= at < changed_at for at in arrivals[Route.GATEWAY]):
        failure = "the pod was not in use before the change"
    elif delays[Route.GATEWAY] > MAX_DELAY_SECONDS:
        failure = f"the pod still got requests after {MAX_DELAY_SECONDS:g} s"
    cells = {route: f"last at {delays[route]:.1f} s" for route in Route}
    return Verdict(check, cells[Route.GATEWAY], cells[Route.SERVICE], failure)


def judge_addition(check: str, changed_at: float, arrivals: Mapping[Route, Sequence[float]]) -> Verdict:
    """Require that the gateway sent a request to a pod in time after it became ready at `changed_at`."""
    delays = {
        route: min((at - changed_at for at in arrivals[route] if at >= changed_at), default=inf) for route in Route
    }
    failure = ""
    if delays[Route.GATEWAY] > MAX_DELAY_SECONDS:
        failure = f"the pod got no request within {MAX_DELAY_SECONDS:g} s"
    cells = {route: "none" if delay == inf else f"first at {delay:.1f} s" for route, delay in delays.items()}
    return Verdict(check, cells[Route.GATEWAY], cells[Route.SERVICE], failure)


def judge_jobs(check: str, outcomes: Counter[str], runs: int, *, must_interrupt: bool = False) -> Verdict:
    """Require that every job returned its own result. `runs` counts how often the servers received the jobs."""
    submitted = outcomes.total()
    failure = _format_errors(outcomes) if submitted else "no jobs were submitted"
    if must_interrupt and not failure and runs <= submitted:
        failure = "no job was interrupted"
    return Verdict(check, f"lost {submitted - outcomes[OK]} of {submitted}, in {runs} runs", failure=failure)


def judge_steadiness(check: str, counts: Sequence[int]) -> ScalingVerdict:
    """Require that the replica count never changed."""
    failure = "the fleet moved under steady load" if len(set(counts)) > 1 else ""
    return ScalingVerdict(check, format_counts(counts), failure)


def judge_worker(check: str, limit: int, peak_in_flight: int, outcomes: Counter[str]) -> ScalingVerdict:
    """Require that a worker with a backlog reached the limit without exceeding it, and that all jobs succeeded."""
    failure = _format_errors(outcomes) if peak_in_flight == limit else f"expected {limit} jobs at once"
    return ScalingVerdict(check, f"{peak_in_flight} of {outcomes.total()} jobs at once, limit {limit}", failure)


def judge_requests(check: str, outcomes: Counter[str]) -> ScalingVerdict:
    """Require that no request was lost."""
    sent = outcomes.total()
    failure = _format_errors(outcomes) if sent else "no requests were sent"
    return ScalingVerdict(check, f"lost {sent - outcomes[OK]} of {sent}", failure)


def format_counts(counts: Sequence[int]) -> str:
    """Format samples of the replica count without repetitions, as in `2 → 3 → 4 replicas`."""
    return " → ".join(str(count) for count, _ in groupby(counts)) + " replicas"


def format_results(results: Sequence[tuple[Scenario, Verdict]]) -> str:
    """Format a table with one row for each check, followed by the reason for each failure and the totals."""
    rows = [("INSTALL", "DOWN", "CHECK", "GATEWAY", "SERVICE", "RESULT")]
    failures = []
    for scenario, verdict in results:
        result = "FAIL" if verdict.failure else "pass"
        rows.append((scenario.install, scenario.down, verdict.check, verdict.gateway, verdict.service, result))
        if verdict.failure:
            failures.append(f"{scenario.install}, {scenario.down} down, {verdict.check}: {verdict.failure}")
    return _format_table(rows, failures)


def format_scaling_results(verdicts: Sequence[ScalingVerdict]) -> str:
    """Format a scaling suite's table, followed by the reason for each failure and the totals."""
    rows = [(verdict.check, verdict.measured, "FAIL" if verdict.failure else "pass") for verdict in verdicts]
    failures = [f"{verdict.check}: {verdict.failure}" for verdict in verdicts if verdict.failure]
    return _format_table([("CHECK", "MEASURED", "RESULT"), *rows], failures)


def _format_table(rows: Sequence[Sequence[str]], failures: Sequence[str]) -> str:
    checks = len(rows) - 1  # without the heading
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
    totals = f"{checks - len(failures)} passed, {len(failures)} failed"
    return "\n".join([*lines, "", *failures, totals])


def _format_errors(outcomes: Counter[str]) -> str:
    return "; ".join(f"{count} × {outcome}" for outcome, count in outcomes.most_common() if outcome != OK)
