"""`trimtab explain`: show the reasons for a policy's weights, limit and bounds, from the decision journal."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_common.policy.store import PolicyStore
from trimtab_common.settings import Settings
from trimtab_common.terminal import print_safe
from trimtab_controller.commands.explain_text import Style, format_explanation
from trimtab_controller.commands.time_args import parse_time
from trimtab_controller.decide.replicas.plan.guards import MAX, MIN
from trimtab_controller.decide.replicas.plan.scale_to_zero import REPLICAS
from trimtab_controller.journal.read import Record, recorded_policies, records_after

MAX_SCALING_CHANGES = 10
"""The number of scaling changes that are listed: enough for the steps of one scale-up, and few enough for a screen."""


def explain(settings: Settings, policy: str, *, at: str | None, as_json: bool, now: datetime | None = None) -> int:
    """Print one recorded decision: its inputs, calculations, blocked changes and writes. Return exit code 0.

    Args:
        policy: `namespace/name`, or just the name if it is unique.
        at: show the last decision at or before this time; None for the latest.
        now: overrides the current time, for tests.

    Raises:
        ConfigError: no journal is configured, or the policy or time is invalid.
        TrimtabError: the journal is unreadable, or has no record by that time.
    """
    if not settings.journal:
        raise ConfigError(
            "explain needs the decision journal: set --journal (TRIMTAB_JOURNAL). On a cluster, run it in the "
            f"controller's pod: kubectl exec -n NAMESPACE deploy/trimtab -- trimtab explain {policy}"
        )
    moment = now or SYSTEM_CLOCK.now().astimezone()
    folder = Path(settings.journal)
    target_time = moment.timestamp() if at is None else parse_time(at, moment, flag="--at")
    key = resolve_policy_key(settings, folder, policy)
    earlier_records, later_records = _split_records_at(folder, key, target_time)
    record = earlier_records[-1]
    explanation = {
        "age_seconds": round(moment.timestamp() - record["at"], 3),
        "record": record,
        "scaling": list_scaling_changes(earlier_records),
        "since": net_changes(later_records),
    }
    if as_json:
        print_safe(json.dumps(explanation, indent=2, ensure_ascii=False, default=str))
    else:
        print_safe(format_explanation(explanation, Style.of(sys.stdout)))
    return 0


def list_scaling_changes(records: Iterable[Record]) -> list[dict[str, Any]]:
    """Return the last changes to the replicas or their bounds that were written, each with its time, oldest first."""
    changes = [
        {"at": record["at"], **change}
        for record in records
        if _has_written_scaling(record)
        for change in record.get("changes", ())
        if change["field"] in (MIN, MAX, REPLICAS)
    ]
    return changes[-MAX_SCALING_CHANGES:]


def _has_written_scaling(record: Record) -> bool:
    """Return whether Kubernetes accepted a record's write to the autoscaler or the workload."""
    return any(outcome["actuator"] == "hpa" and outcome["result"] == "done" for outcome in record.get("outcomes", ()))


def net_changes(records: Iterable[Record]) -> list[dict[str, Any]]:
    """Merge the applied changes in the records into one per field, from its first value to its last."""
    by_field: dict[str, dict[str, Any]] = {}
    for record in records:
        if not record.get("applied"):
            continue
        for change in record.get("changes", ()):
            change_since = by_field.setdefault(
                change["field"], {"field": change["field"], "before": change["before"], "times": 0}
            )
            change_since |= {"after": change["after"], "at": record["at"], "times": change_since["times"] + 1}
    return [change for change in by_field.values() if change["before"] != change["after"]]


def resolve_policy_key(settings: Settings, folder: Path, policy: str) -> str:
    """Resolve a policy name to its `namespace/name`, using the policy folder and the journal in `folder`.

    Raises `ConfigError` if the name is unknown or ambiguous.
    """
    loaded = PolicyStore(Path(settings.policies)).refresh()
    known_keys = {p.key for p in loaded.policies}
    if policy not in known_keys:
        known_keys |= recorded_policies(folder)
    keys = [key for key in sorted(known_keys) if policy in (key, key.partition("/")[2])]
    if len(keys) == 1:
        return keys[0]
    if keys:
        raise ConfigError(f"{policy}: ambiguous name; use one of {', '.join(keys)}")
    errors = "".join(f"\n{fault}" for fault in loaded.faults)
    raise ConfigError(f"{policy}: no such policy; known are {', '.join(sorted(known_keys)) or 'none'}{errors}")


def _split_records_at(folder: Path, key: str, at: float) -> tuple[list[Record], list[Record]]:
    """Return a policy's journal records up to `at`, and the later ones; raise if none is that early."""
    records = records_after(folder, key, 0.0)
    if not records:
        raise TrimtabError(f"journal {folder}: no record of {key}: no change has been made or blocked yet")
    earlier = [record for record in records if record["at"] <= at]
    if not earlier:
        first_time = datetime.fromtimestamp(records[0]["at"], UTC).isoformat(timespec="seconds")
        raise TrimtabError(
            f"journal {folder}: the first record of {key} is from {first_time}, after the requested time"
        )
    return earlier, records[len(earlier) :]
