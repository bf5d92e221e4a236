"""`trimtab replay` with a journal: rerun recorded decisions under the current policy, and show the differences."""

from __future__ import annotations

import json
from collections import Counter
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
from trimtab_controller.journal.read import records_after
from trimtab_controller.replay.journal_replay import ReplayedDecision, admission_totals, has_inputs, replay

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
    key = resolve_policy_key(settings, folder, policy)
    current_policy = next((p for p in PolicyStore(Path(settings.policies)).load().policies if p.key == key), None)
    if current_policy is None:
        raise ConfigError(f"{key}: the journal knows it, the folder {settings.policies} has no such policy")
    start_time = 0.0 if since is None else parse_time(since, now or SYSTEM_CLOCK.now().astimezone(), flag="--since")
    records = records_after(folder, key, start_time)
    replayed = list(replay(current_policy, records))
    if not replayed:
        then = "" if since is None else f" since {since}"
        raise TrimtabError(
            f"journal {folder}: nothing was changed or held for {key}{then}, so there is nothing to replay"
        )
    comparisons = [(step, step.differences()) for step in replayed]
    if as_json:
        print_safe(json.dumps(_to_json(key, records, comparisons), indent=2, ensure_ascii=False))
    else:
        print_safe(_to_text(key, records, comparisons))
    return 0


Comparisons = list[tuple[ReplayedDecision, dict[str, tuple[Any, Any]]]]


def _to_json(key: str, records: list[dict[str, Any]], comparisons: Comparisons) -> dict[str, Any]:
    """Build the JSON report of the replayed decisions whose values differ from the recorded ones."""
    admission = admission_totals(step.record for step, _ in comparisons)
    return {
        "policy": key,
        "records": len(records),
        "replayed": len(comparisons),
        **({} if admission is None else {"admission": admission}),
        "differ": [
            {
                "at": step.record["at"],
                "numbers": {name: {"then": then, "now": now} for name, (then, now) in differences.items()},
                "then": step.record["sentence"],
                "now": step.plan.sentence(),
            }
            for step, differences in comparisons
            if differences
        ],
    }


def _to_text(key: str, records: list[dict[str, Any]], comparisons: Comparisons) -> str:
    """Render a table of the values that differ between recorded and replayed decisions, with a summary."""
    differ = [(step, differences) for step, differences in comparisons if differences]
    rows = [
        (_format_utc(step.record["at"]), name, format_value(then), format_value(now))
        for step, differences in differ
        for name, (then, now) in sorted(differences.items())
    ]
    span = f"{_format_utc(comparisons[0][0].record['at'])} to {_format_utc(comparisons[-1][0].record['at'])}"
    lines = [f"{key}  {len(comparisons)} of {len(records)} records replayed, {span}"]
    if rows:
        lines.append(table(("AT", "WHAT", "THEN", "NOW"), rows[:MAX_ROWS], "  "))
    if len(rows) > MAX_ROWS:
        lines.append(f"  and {len(rows) - MAX_ROWS} more")
    counts = Counter(name.partition(" ")[0] for _, differences in differ for name in differences)
    summary = ", ".join(f"{name} {count} times" for name, count in sorted(counts.items()))
    lines.append(f"  other numbers in {len(differ)} of them" + (f": {summary}" if summary else ""))
    if admission := admission_totals(step.record for step, _ in comparisons):
        lines.append(
            f"  SLO violations at the gateway: {admission['refused']:,} of {admission['requests']:,} requests refused, "
            f"{admission['late']:,} late; up to {admission['most_waiting']:,} waited"
        )
    incomplete_count = sum(not has_inputs(record) for record in records)
    if incomplete_count:
        lines.append(f"  {incomplete_count} records have incomplete inputs and were skipped")
    return "\n".join(lines)


def _format_utc(at: float) -> str:
    """Format a Unix time as RFC 3339 in UTC."""
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
