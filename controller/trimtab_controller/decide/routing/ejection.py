"""Which instances get no requests for a while, as Envoy ejects outliers: they fail, or are slow, and the others do not."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import fsum

from trimtab.contract import FAILURE_REPORT_SECONDS
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.outliers import FULL, by_tokens, failing_from, response_time, slow_from
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.state import InstanceFault, OutlierRecord
from trimtab_controller.policy.schema import Spec

MOSTLY_FAILING = 0.5
"""An instance with more errors than this is ejected even if the others are full. One with fewer may refuse requests only because it is
full, and without it the others would refuse more."""
SLOW_MOST = 0.1
"""Share of the instances, at the least one, that may be ejected for slowness; of the failing it is half. Envoy's default."""
LONGEST = 10
"""The second ejection in a row lasts twice as long as the first, the third three times, up to this. After as long without a fault, the
count begins anew."""
CLIENT_LONGEST = 2
"""The same limit for failures that clients report. They avoid the instance themselves, so an early return costs little."""


@dataclass(frozen=True, slots=True)
class Ejections:
    """Which instances are ejected now.

    Args:
        ejected: by name, why.
        back_at: by name, when its ejection ended, of those that are back: they start slowly, as new ones do.
        panic: more than half fail: those that look well would be overloaded, so none is ejected.
        records: what to remember.
    """

    ejected: Mapping[str, Reason]
    back_at: Mapping[str, float]
    panic: bool
    records: Mapping[str, OutlierRecord]


def eject(view: ServiceView, before: Mapping[str, OutlierRecord]) -> Ejections:
    """One tick. Without trusted metrics nothing changes."""
    spec, now, fleet = view.policy.spec, view.now, [m for m in view.fleet if m.routable]
    suspects = [m for m in fleet if m.name in view.faults or m.name in before]
    records = {m.name: record for m in suspects if (record := _record(m, view, before.get(m.name))) is not None}
    failing = {name for name, r in records.items() if r.fault is InstanceFault.FAILING}
    slow = {name for name, r in records.items() if r.fault is InstanceFault.SLOW}
    panic = 2 * len(failing) > len(fleet)
    if records and view.trusted and not panic:
        facts = {m.name: m.facts for m in fleet}
        out = {name for name, r in records.items() if _is_out(r, now)}
        for name in sorted((failing | slow) - out, key=lambda name: (name in slow, name)):
            record, seen = records[name], facts[name]
            most = max(1, int(SLOW_MOST * len(fleet))) if name in slow else len(fleet) // 2
            lasting = now - record.since >= (_first_seconds(spec) if name in slow else 0.5 * spec.interval)
            measured = (response_time(seen, spec) if name in slow else seen.errors) is not None
            broken = name in failing and (seen.errors or 0.0) > MOSTLY_FAILING
            room = broken or _spare(fleet, len(out) + 1, unknown=name in failing)
            if lasting and measured and len(out) < most and room:
                times = min(record.ejections + 1, LONGEST)
                records[name] = replace(record, until=now + times * _ejection_seconds(spec), ejections=times)
                out.add(name)
    if not panic:
        records |= _ejected_by_clients(view, fleet, records)
    return Ejections(
        ejected={} if panic else {n: _why(r, spec, now) for n, r in records.items() if _is_out(r, now)},
        back_at={n: r.until for n, r in records.items() if r.until is not None and now >= r.until},
        panic=panic,
        records=records,
    )


def _ejected_by_clients(
    view: ServiceView, fleet: list[Member], records: Mapping[str, OutlierRecord]
) -> dict[str, OutlierRecord]:
    """Return new ejections of the instances that clients see fail. A failure that most instances share is an overload."""
    reported = view.service.client_errors
    if not reported:
        return {}
    out = {name for name, record in records.items() if _is_out(record, view.now)}
    ratios = {m.name: reported.get(m.memory.endpoint or "", 0.0) for m in fleet}
    failing = [m for m in fleet if m.name not in out and ratios[m.name] > failing_from(view.policy.spec)]
    if len(out) + len(failing) > len(fleet) // 2:
        return {}
    ejected = {}
    for m in failing:
        if m.name in view.faults:
            continue  # its own metrics show the fault, so the rules for those apply
        ratio = ratios[m.name]
        if ratio <= MOSTLY_FAILING and not _spare(fleet, len(out) + len(failing), unknown=True):
            continue
        times = min(records[m.name].ejections + 1, CLIENT_LONGEST) if m.name in records else 1
        until = view.now + times * FAILURE_REPORT_SECONDS  # by then, the reports that caused it have expired
        ejected[m.name] = OutlierRecord(
            m.memory.uid, InstanceFault.FAILING, ratio, view.now, until, times, by_clients=True
        )
    return ejected


def _first_seconds(spec: Spec) -> float:
    return 0.0 if spec.routing is None else spec.routing.ejectAfter


def _ejection_seconds(spec: Spec) -> float:
    """How long the first one lasts: shorter, its rates would still show why it was ejected."""
    return max(_first_seconds(spec), spec.signals.window + spec.interval)


def _is_out(record: OutlierRecord, now: float) -> bool:
    return record.until is not None and now < record.until


def _record(m: Member, view: ServiceView, before: OutlierRecord | None) -> OutlierRecord | None:
    spec, f, now = view.policy.spec, m.facts, view.now
    if before is not None and before.uid != m.memory.uid:
        before = None
    if before is not None and before.until is not None and now < before.until:
        # Without metrics no ejection ends.
        return (
            before
            if view.trusted or before.by_clients
            else replace(before, until=max(before.until, now + 2.0 * spec.interval))
        )
    if before is not None and before.by_clients:
        before = replace(before, fault=None, by_clients=False)  # its ejection is over, and new reports decide
    if not view.trusted:
        return before
    fault, seconds = view.faults.get(m.name), response_time(f, spec)
    if (
        before is not None
        and f.rate != 0.0
        and (f.errors if before.fault is InstanceFault.FAILING else seconds) is None
    ):
        fault = fault or before.fault  # what is not known while requests flow is as it was
    value = f.errors if fault is InstanceFault.FAILING else seconds
    if before is None:
        return None if fault is None else OutlierRecord(m.memory.uid, fault, value or 0.0, now)
    if fault is None and (before.until is None or now - before.until > LONGEST * _ejection_seconds(spec)):
        return None
    # An ejection is over: what is wrong now begins now.
    anew = fault is not before.fault or (before.until is not None and before.since < before.until)
    return replace(before, fault=fault, value=value or before.value, since=now if anew else before.since)


def _spare(fleet: list[Member], out: int, *, unknown: bool) -> bool:
    """Whether the others have room for its requests; `unknown` where the instances do not say how full they are."""
    loads = [load for m in fleet if (load := m.facts.load) is not None]
    return unknown if len(loads) < len(fleet) else fsum(loads) <= FULL * (len(fleet) - out)


def _why(record: OutlierRecord, spec: Spec, now: float) -> Reason:
    seconds = (record.until or now) - now
    if record.by_clients:
        return Code.ClientFailures(errors=record.value, seconds=seconds)
    if record.fault is InstanceFault.FAILING:
        return Code.Failing(errors=record.value, threshold=failing_from(spec), seconds=seconds)
    if by_tokens(spec):
        return Code.SlowTokens(ratio=record.value / spec.slo.latency, seconds=seconds)
    return Code.Slow(latency=record.value, threshold=slow_from(spec), seconds=seconds)
