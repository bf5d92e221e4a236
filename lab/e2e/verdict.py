"""Judge measurements, and format the results as a table."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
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


def format_results(results: Sequence[tuple[Scenario, Verdict]]) -> str:
    """Format a table with one row for each check, followed by the reason for each failure and the totals."""
    rows = [("INSTALL", "DOWN", "CHECK", "GATEWAY", "SERVICE", "RESULT")]
    failures = []
    for scenario, verdict in results:
        result = "FAIL" if verdict.failure else "pass"
        rows.append((scenario.install, scenario.down, verdict.check, verdict.gateway, verdict.service, result))
        if verdict.failure:
            failures.append(f"{scenario.install}, {scenario.down} down, {verdict.check}: {verdict.failure}")
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    totals = f"{len(results) - len(failures)} passed, {len(failures)} failed"
    return "\n".join([*lines, "", *failures, totals])


def _format_errors(outcomes: Counter[str]) -> str:
    return "; ".join(f"{count} × {outcome}" for outcome, count in outcomes.most_common() if outcome != OK)
