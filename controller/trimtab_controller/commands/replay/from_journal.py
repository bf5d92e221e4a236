"""`trimtab replay` with a journal: rerun recorded decisions under the current policy, and show the differences."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_common.policy.store import PolicyStore
from trimtab_common.settings import Settings
from trimtab_common.terminal import print_safe
from trimtab_controller.commands.explain import resolve_policy_key
from trimtab_controller.commands.table import format_value, table
from trimtab_controller.commands.time_args import parse_time
from trimtab_controller.journal.read import Record, records_after
from trimtab_controller.replay.journal_replay import (
    AdmissionReading,
    ReplayedDecision,
    admission_totals,
    read_admission,
    replay,
)

MAX_ROWS = 40


def replay_journal(
    settings: Settings, policy: str, *, since: str | None, as_json: bool, now: datetime | None = None
) -> int:
    """Rerun a policy on the journal's recorded inputs, and print the decisions that differ. Return exit code 0.

    Args:
        policy: `namespace/name`, or just the name if it is unique.
        since: the start time; None for the whole journal.
        now: overrides the current time, for tests.

    Raises:
        ConfigError: no journal is configured, or the policy or time is invalid.
        TrimtabError: the journal is unreadable, or has no complete record in that period.
    """
    if not settings.journal:
        raise ConfigError(
            "replay needs a journal: --journal DIR (TRIMTAB_JOURNAL), where the controller records decisions"
        )
    folder = Path(settings.journal)
    store = PolicyStore(Path(settings.policies))
    key = resolve_policy_key(store.refresh(), folder, policy)
    current_policy = next((p for p in store.load().policies if p.key == key), None)
    if current_policy is None:
        raise ConfigError(f"{key}: the journal knows it, the folder {settings.policies} has no such policy")
    start_time = 0.0 if since is None else parse_time(since, now or SYSTEM_CLOCK.now().astimezone(), flag="--since")
    report = _Report(key)
    for step in replay(current_policy, report.count(records_after(folder, key, start_time))):
        report.add(step)
    if not report.times:
        then = "" if since is None else f" since {since}"
        raise TrimtabError(
            f"journal {folder}: nothing was changed or held for {key}{then}, so there is nothing to replay"
        )
    print_safe(json.dumps(_to_json(report), indent=2, ensure_ascii=False) if as_json else _to_text(report))
    return 0


@dataclass(slots=True)
class _Report:
    """What is printed of a replay. It keeps no record's inputs, which take most of the journal.

    Args:
        times: when the replayed decisions were made.
        differ: the decisions whose values differ from the recorded ones.
    """

    policy: str
    records: int = 0
    times: list[float] = field(default_factory=list)
    differ: list[dict[str, Any]] = field(default_factory=list)
    admission: list[AdmissionReading] = field(default_factory=list)

    def count(self, records: Iterable[Record]) -> Iterator[Record]:
        """Pass the records on, and count them."""
        for record in records:
            self.records += 1
            yield record

    def add(self, step: ReplayedDecision) -> None:
        """Note a replayed decision."""
        at = step.record["at"]
        self.times.append(at)
        if reading := read_admission(step.record):
            self.admission.append(reading)
        if numbers := {name: {"then": then, "now": now} for name, (then, now) in step.differences().items()}:
            self.differ.append(
                {"at": at, "numbers": numbers, "then": step.record["sentence"], "now": step.plan.sentence()}
            )


def _to_json(report: _Report) -> dict[str, Any]:
    """Build the JSON report of the replayed decisions whose values differ from the recorded ones."""
    admission = admission_totals(report.admission)
    return {
        "policy": report.policy,
        "records": report.records,
        "replayed": len(report.times),
        **({} if admission is None else {"admission": admission}),
        "differ": report.differ,
    }


def _to_text(report: _Report) -> str:
    """Render a table of the values that differ between recorded and replayed decisions, with a summary."""
    differ = report.differ
    rows = [
        (_format_utc(decision["at"]), name, format_value(values["then"]), format_value(values["now"]))
        for decision in differ
        for name, values in sorted(decision["numbers"].items())
    ]
    span = f"{_format_utc(report.times[0])} to {_format_utc(report.times[-1])}"
    lines = [f"{report.policy}  {len(report.times)} of {report.records} records replayed, {span}"]
    if rows:
        lines.append(table(("AT", "WHAT", "THEN", "NOW"), rows[:MAX_ROWS], "  "))
    if len(rows) > MAX_ROWS:
        lines.append(f"  and {len(rows) - MAX_ROWS} more")
    counts = Counter(name.partition(" ")[0] for decision in differ for name in decision["numbers"])
    summary = ", ".join(f"{name} {count} times" for name, count in sorted(counts.items()))
    lines.append(f"  other numbers in {len(differ)} of them" + (f": {summary}" if summary else ""))
    if admission := admission_totals(report.admission):
        lines.append(
            f"  SLO violations at the gateway: {admission['refused']:,} of {admission['requests']:,} requests refused, "
            f"{admission['late']:,} late; up to {admission['most_waiting']:,} waited"
        )
    if incomplete_count := report.records - len(report.times):
        lines.append(f"  {incomplete_count} records have incomplete inputs and were skipped")
    return "\n".join(lines)


def _format_utc(at: float) -> str:
    """Format a Unix time as RFC 3339 in UTC."""
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
