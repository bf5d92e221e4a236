"""`trimtab replay` with a journal: rerun recorded decisions under the current policy, and show the differences."""

from __future__ import annotations

import json
from collections import Counter
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from trimtab._clock import SYSTEM_CLOCK
from trimtab_controller.commands.explain import key_of
from trimtab_controller.commands.table import plain, table
from trimtab_controller.commands.time_args import instant
from trimtab_controller.errors import ConfigError, TrimtabError
from trimtab_controller.journal.read import records_after
from trimtab_controller.policy.store import PolicyStore
from trimtab_controller.replay.journal_replay import Replayed, has_inputs, replay
from trimtab_controller.settings import Settings
from trimtab_controller.terminal import print_safe

MOST_SHOWN = 40


def run(settings: Settings, policy: str, *, since: str | None, as_json: bool, now: datetime | None = None) -> int:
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
        raise ConfigError("replay needs a journal: --journal DIR (TRIMTAB_JOURNAL), where the daemon keeps its records")
    folder = Path(settings.journal)
    key = key_of(settings, folder, policy)
    rules = next((p for p in PolicyStore(Path(settings.policies)).load().policies if p.key == key), None)
    if rules is None:
        raise ConfigError(f"{key}: the journal knows it, the folder {settings.policies} has no such policy")
    begun = 0.0 if since is None else instant(since, now or SYSTEM_CLOCK.now().astimezone())
    records = records_after(folder, key, begun)
    replayed = list(replay(rules, records))
    if not replayed:
        then = "" if since is None else f" since {since}"
        raise TrimtabError(
            f"journal {folder}: nothing was changed or held for {key}{then}, so there is nothing to replay"
        )
    found = [(step, step.differences()) for step in replayed]
    if as_json:
        print_safe(json.dumps(_shown(key, records, found), indent=2, ensure_ascii=False))
    else:
        print_safe(_text(key, records, found))
    return 0


Found = list[tuple[Replayed, dict[str, tuple[Any, Any]]]]


def _shown(key: str, records: list[dict[str, Any]], found: Found) -> dict[str, Any]:
    """Build the JSON report of the replayed decisions whose values differ from the recorded ones."""
    return {
        "policy": key,
        "records": len(records),
        "replayed": len(found),
        "differ": [
            {
                "at": step.record["at"],
                "numbers": {name: {"then": then, "now": now} for name, (then, now) in differences.items()},
                "then": step.record["sentence"],
                "now": step.plan.sentence(),
            }
            for step, differences in found
            if differences
        ],
    }


def _text(key: str, records: list[dict[str, Any]], found: Found) -> str:
    """Render a table of the values that differ between recorded and replayed decisions, with a summary."""
    differ = [(step, differences) for step, differences in found if differences]
    rows = [
        (_time(step.record["at"]), name, plain(then), plain(now))
        for step, differences in differ
        for name, (then, now) in sorted(differences.items())
    ]
    span = f"{_time(found[0][0].record['at'])} to {_time(found[-1][0].record['at'])}"
    lines = [f"{key}  {len(found)} of {len(records)} records replayed, {span}"]
    if rows:
        lines.append(table(("AT", "WHAT", "THEN", "NOW"), rows[:MOST_SHOWN], "  "))
    if len(rows) > MOST_SHOWN:
        lines.append(f"  and {len(rows) - MOST_SHOWN} more")
    counts = Counter(name.partition(" ")[0] for _, differences in differ for name in differences)
    summary = ", ".join(f"{name} {count} times" for name, count in sorted(counts.items()))
    lines.append(f"  other numbers in {len(differ)} of them" + (f": {summary}" if summary else ""))
    left = sum(not has_inputs(record) for record in records)
    if left:
        lines.append(f"  {left} records hold no whole inputs and were left out")
    return "\n".join(lines)


def _time(at: float) -> str:
    """Format a Unix time as RFC 3339 in UTC."""
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="seconds").replace("+00:00", "Z")
