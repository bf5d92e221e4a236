"""Rerunning of a policy on the inputs recorded in the decision journal. No I/O.

The journal omits ticks in which nothing happened, so streaks, cooldowns and estimates are rebuilt from the recorded
ones only. Each decision starts from the values that were in effect then, so one difference does not carry over.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any

from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.decide.admission import NO_COUNTERS, counter_increase
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.codec import decode_snapshot
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import AdmissionCounters, Known, Published, ServiceSnapshot
from trimtab_controller.model.state import PolicyState, read_only

type Record = Mapping[str, Any]
type AdmissionReading = tuple[float, AdmissionCounters]
BOUNDS = ("minReplicas", "maxReplicas")


@dataclass(frozen=True, slots=True)
class ReplayedDecision:
    """A journal record, and the plan that the current policy produces from its inputs."""

    record: Record
    plan: Plan

    def differences(self) -> dict[str, tuple[Any, Any]]:
        """Return the (recorded, replayed) values of each bound, limit or weight that differs, by field name."""
        proposals = {p["field"]: p for p in self.record.get("proposals") or ()}
        then: dict[str, Any] = {name: p["after"] for name, p in proposals.items()}
        then |= {f"weight {e['instance']}": e["weight"] for e in self.record.get("endpoints") or () if "weight" in e}
        now = then | {name: p["before"] for name, p in proposals.items()}
        now |= {c.field: c.after for c in self.plan.changes if c.field in BOUNDS}
        if "gpu_pool" in self.record and self.plan.need is not None and "maxReplicas" in then:
            # The grant also depends on the other members, whose inputs are not in this record.
            now["maxReplicas"] = min(then["maxReplicas"], self.plan.need.ceiling)
            now["minReplicas"] = min(now["minReplicas"], now["maxReplicas"])
        if self.plan.publish is not None and self.plan.publish.limit is not None:
            now["limit"] = self.plan.publish.limit
        if self.plan.publish is not None and self.plan.publish.endpoints:
            now |= {f"weight {e.instance}": e.weight for e in self.plan.publish.endpoints}
        return {
            name: (then.get(name), now.get(name)) for name in {**then, **now} if _differ(then.get(name), now.get(name))
        }


def replay(policy: LoadPolicy, records: Iterable[Record]) -> Iterator[ReplayedDecision]:
    """Rerun the policy on each journal record that has complete inputs, in order, carrying its state along."""
    memory = PolicyState()
    for record in records:
        if not has_inputs(record):
            continue
        plan, memory = decide(policy, snapshot_of(record), memory)
        yield ReplayedDecision(record, plan)


def read_admission(record: Record) -> AdmissionReading | None:
    """Return a record's time and the gateways' counters; None if it has none."""
    if not record.get("inputs", {}).get("admission"):
        return None
    snapshot = snapshot_of(record)
    return (snapshot.at, snapshot.admission.value or NO_COUNTERS) if isinstance(snapshot.admission, Known) else None


def admission_totals(readings: Sequence[AdmissionReading]) -> dict[str, int] | None:
    """Sum the gateways' counts from the first reading to the last; None if there are fewer than two."""
    increases = [counter_increase(before, after, since, at) for (since, before), (at, after) in pairwise(readings)]
    if not increases:
        return None
    return {
        "requests": sum(increase.admitted + increase.refused for increase in increases),
        "refused": sum(increase.refused for increase in increases),
        "late": sum(increase.late for increase in increases),
        "most_waiting": max(counters.waiting for _, counters in readings),
    }


def has_inputs(record: Record) -> bool:
    """Return whether a record has complete inputs. Those of old releases and of very large fleets do not."""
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
    """Return whether two values differ, allowing floats a tolerance of 1%."""
    if isinstance(then, float) and isinstance(now, float):
        return abs(now - then) > 0.01 * max(then, 1e-9)
    return bool(then != now)
