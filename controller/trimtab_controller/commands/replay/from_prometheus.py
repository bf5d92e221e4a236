"""`trimtab replay` without a journal: backtest each policy against its service's history, and print the reports."""

import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from pathlib import Path

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.errors import ConfigError
from trimtab_common.settings import Settings
from trimtab_common.terminal import print_safe
from trimtab_controller.commands.replay.options import ReplayOptions
from trimtab_controller.commands.replay.policy_edit import PolicyEditError, apply_change, format_setting
from trimtab_controller.commands.replay.report_html import render_page
from trimtab_controller.commands.replay.report_text import format_table
from trimtab_controller.commands.replay.selection import Selection, select
from trimtab_controller.commands.replay.summary import summary_table, total_as_json
from trimtab_controller.commands.replay.tables import Table
from trimtab_controller.commands.replay.workers import RenderedReport, ReportOptions, backtest_all

NEXT_STEPS = "Next: --suggest tries policy changes on the same history, and --html FILE adds charts."
NEXT_STEPS_AFTER_EXAMPLE = "For your own fleet: trimtab replay --prometheus-url=URL. It only reads."


@dataclass(slots=True)
class _Outcome:
    """The reports of the services that were evaluated, and the problems of the others by policy key."""

    reports: list[RenderedReport] = field(default_factory=list)
    failures: dict[str, list[str]] = field(default_factory=dict)


def run_backtests(settings: Settings, names: Sequence[str], options: ReplayOptions, now: datetime | None = None) -> int:
    """Backtest each policy and print its report. Return 1 if a service could not be evaluated or written, else 0.

    Args:
        names: the policies to test; empty for all.
        now: overrides the current time, for tests.

    Raises:
        TrimtabError: a policy, time or file is invalid, or Prometheus is unavailable.
    """
    selection = select(settings, names, options, now or SYSTEM_CLOCK.now().astimezone())
    outcome = _backtest(selection, options)
    _print_reports(outcome, options)
    is_written = not options.write or _write_changes(selection, outcome.reports, as_json=options.as_json)
    if options.html:
        _write_page(Path(options.html), render_page([report.html for report in outcome.reports], _summary(outcome)))
    return 0 if outcome.reports and not outcome.failures and is_written else 1


def _backtest(selection: Selection, options: ReplayOptions) -> _Outcome:
    """Collect each service's report or failure, and print its problems as soon as they are known."""
    outcome = _Outcome()
    report_options = ReportOptions(
        slo_sources=selection.slo_sources,
        gpu_hour_price=options.gpu_hour,
        with_suggestions=options.suggest or options.write,
        is_example=options.example,
    )
    for service, report in backtest_all(selection.histories, report_options, many=len(selection.policies) > 1):
        if report is None:
            outcome.failures[service.policy.key] = service.problems
        else:
            outcome.reports.append(report)
        for problem in service.problems:
            print_safe(f"trimtab: {service.policy.key}: {problem}", sys.stderr)
    for problem in selection.store.problems:
        print_safe(f"trimtab: {problem}", sys.stderr)
    return outcome


def _summary(outcome: _Outcome) -> Table | None:
    """Return the summary table if there is more than one service."""
    if not outcome.reports or len(outcome.reports) + len(outcome.failures) == 1:
        return None
    return summary_table([report.summary for report in outcome.reports], list(outcome.failures))


def _print_reports(outcome: _Outcome, options: ReplayOptions) -> None:
    """Print the summary and all reports, as text or as one JSON document."""
    if options.as_json:
        total = json.dumps(total_as_json([report.summary for report in outcome.reports]) if outcome.reports else None)
        services = ", ".join(report.json for report in outcome.reports)
        print_safe(f'{{"total": {total}, "failed": {json.dumps(outcome.failures)}, "services": [{services}]}}')
    elif outcome.reports:
        summary = _summary(outcome)
        sections = [] if summary is None else [f"Summary\n\n{format_table(summary)}"]
        sections += [report.text for report in outcome.reports]
        hints = [] if options.suggest or options.write else [NEXT_STEPS]
        hints += [NEXT_STEPS_AFTER_EXAMPLE] if options.example else []
        print_safe("\n\n\n".join(sections) + ("\n\n" if hints else "") + "\n".join(hints))


def _write_changes(selection: Selection, reports: Sequence[RenderedReport], *, as_json: bool) -> bool:
    """Write each policy's first suggested change to its file, and say so; return False if a write failed."""
    stream = sys.stderr if as_json else sys.stdout
    succeeded = True
    for report in reports:
        key = report.summary.policy
        item = selection.policies[key]
        if report.change is None:
            print_safe(f"{key}: nothing was written, because no single value needs to change.", stream)
            continue
        setting = format_setting(report.change)
        if item.policy.spec.scaling is None:
            advice = f"Add one with your workload's `scaleTargetRef`, `minReplicas` and `{setting}`."
            print_safe(f"{key}: nothing was written, because the policy has no `scaling` section. {advice}", stream)
            continue
        try:
            print_safe(f"{key}: wrote `{setting}` to {apply_change(item, report.change)}.", stream)
        except PolicyEditError as error:
            print_safe(f"trimtab: {key}: nothing was written: {error}", sys.stderr)
            succeeded = False
    return succeeded


def _write_page(path: Path, text: str) -> None:
    """Write the HTML report to a file; raise `ConfigError` if that fails."""
    try:
        path.write_text(text, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"--html {path}: {error.strerror}") from error
