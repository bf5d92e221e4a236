"""The journal's inputs as snapshots again, and what a policy decides on them now. Pure: records come as plain JSON types.

The journal has no record of a tick that changed and held nothing, and what a decision remembers (streaks, waiting times,
estimates) is built anew from those that it has: a replay shows what other rules would have said, not every step that they
would have taken. Each decision starts from what stood then, so that one difference does not run on into the next record.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from trimtab_controller.decide.decide import decide
from trimtab_controller.model.codec import decode_snapshot
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import Known, Published, ServiceSnapshot
from trimtab_controller.model.state import PolicyState, read_only
from trimtab_controller.policy.schema import LoadPolicy

Record = Mapping[str, Any]
BOUNDS = ("minReplicas", "maxReplicas")


@dataclass(frozen=True, slots=True)
class Replayed:
    """One record, and what is decided on its inputs now."""

    record: Record
    plan: Plan

    def differences(self) -> dict[str, tuple[Any, Any]]:
        """Each number that was set then and would be set otherwise now: the value then and now."""
        stood = {p["field"]: p for p in self.record.get("proposals") or ()}
        then: dict[str, Any] = {name: p["after"] for name, p in stood.items()}
        then |= {f"weight {e['instance']}": e["weight"] for e in self.record.get("endpoints") or () if "weight" in e}
        now = then | {name: p["before"] for name, p in stood.items()}
        now |= {c.field: c.after for c in self.plan.changes if c.field in BOUNDS}
        if self.plan.publish is not None and self.plan.publish.limit is not None:
            now["limit"] = self.plan.publish.limit
        if self.plan.publish is not None and self.plan.publish.endpoints:
            now |= {f"weight {e.instance}": e.weight for e in self.plan.publish.endpoints}
        return {
            name: (then.get(name), now.get(name)) for name in {**then, **now} if _differ(then.get(name), now.get(name))
        }


def replay(policy: LoadPolicy, records: Iterable[Record]) -> Iterator[Replayed]:
    """Decide anew on each record that holds its whole inputs, oldest first."""
    memory = PolicyState()
    for record in records:
        if not has_inputs(record):
            continue
        plan, memory = decide(policy, snapshot_of(record), memory)
        yield Replayed(record, plan)


def has_inputs(record: Record) -> bool:
    """Whether a record holds all that was seen: not those of older versions, nor of fleets too large to be kept whole."""
    return "inputs" in record and not record.get("left_out") and not record["inputs"].get("truncated")


def snapshot_of(record: Record) -> ServiceSnapshot:
    """Rebuild the snapshot on which the record's decision was made."""
    inputs = record["inputs"]
    snapshot = decode_snapshot({**inputs, "policy": record["policy"], "at": float(record["at"])})
    if "published" in inputs:
        return snapshot
    return replace(snapshot, published=Known(_infer_published(record)))


def _infer_published(record: Record) -> Published | None:
    """Reconstruct the published state for records of earlier releases, which hold only its limit and weights."""
    limit = record["inputs"]["limit"]
    weights = {e["instance"]: e["before"] for e in record.get("endpoints") or () if e.get("before") is not None}
    return Published(1, 1, limit, read_only(weights)) if weights or limit is not None else None


def _differ(then: Any, now: Any) -> bool:
    if isinstance(then, float) and isinstance(now, float):
        return abs(now - then) > 0.01 * max(then, 1e-9)
    return bool(then != now)
