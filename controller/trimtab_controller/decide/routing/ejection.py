"""Eject instances that fail or are slow while the others are not, like Envoy's outlier detection."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import fsum
from statistics import median_low

from trimtab.contract import FAILURE_REPORT_SECONDS
from trimtab_common.policy.schema import Spec
from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import InstanceMetrics, Member
from trimtab_controller.decide.outliers import (
    PEER_ERROR_FACTOR,
    SATURATED_UTILISATION,
    failing_error_ratio,
    is_judged_by_tokens,
    judged_latency,
    slow_latency_seconds,
)
from trimtab_controller.decide.slo import instance_violations
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import known
from trimtab_controller.model.state import InstanceFault, OutlierRecord

BROKEN_ERROR_RATIO = 0.5
"""Above this error ratio, an instance is ejected even if the others are saturated. Below it, it may be refusing
requests only because it is full, and ejecting it would overload the rest.
"""
RECOVERING_FACTOR = 0.9
"""A share of 4xx below this multiple of the last one postpones an ejection, as a burst of bad input may be leaving the
rate window. Higher lets noise postpone it too.
"""
MAX_SLOW_EJECTED_SHARE = 0.1
"""The share of instances, but at least one, that may be ejected for slowness (Envoy's default). For failures it is
half.
"""
MAX_EJECTION_MULTIPLE = 10
"""The nth ejection in a row lasts n times as long, up to this. After as long without a fault, the count restarts."""
MAX_CLIENT_EJECTION_MULTIPLE = 2
"""The ejection limit for failures that clients report. They avoid the instance, so an early return costs little."""


@dataclass(frozen=True, slots=True)
class Ejections:
    """The ejections in force.

    Args:
        ejected: the reason for each ejected instance, by name.
        back_at: when each past ejection ended. Those instances get a slow start.
        panic: more than half of the instances fail, so none is ejected, as the rest would be overloaded.
        records: the state for the next tick.
    """

    ejected: Mapping[str, Reason]
    back_at: Mapping[str, float]
    panic: bool
    records: Mapping[str, OutlierRecord]


def update_ejections(view: ServiceView, before: Mapping[str, OutlierRecord]) -> Ejections:
    """Eject the instances whose fault has lasted, and return all current ejections.

    Without complete metrics, only clients' failure reports can start an ejection.
    """
    spec, now, fleet = view.policy.spec, view.now, [m for m in view.fleet if m.routable]
    suspects = [m for m in fleet if m.name in view.faults or m.name in before]
    records = {m.name: record for m in suspects if (record := _update_record(m, view, before.get(m.name))) is not None}
    failing = {name for name, r in records.items() if r.fault is InstanceFault.FAILING}
    slow = {name for name, r in records.items() if r.fault is InstanceFault.SLOW}
    panic = 2 * len(failing) > len(fleet)
    if records and view.trusted and not panic:
        facts = {m.name: m.facts for m in fleet}
        failing -= {m.name for m in fleet if m.name in failing and _fails_by_input(m, fleet, view)}
        ejected_names = {name for name, r in records.items() if _is_ejected(r, now)}
        for name in sorted((failing | slow) - ejected_names, key=lambda name: (name in slow, name)):
            record, metrics = records[name], facts[name]
            max_ejected = max(1, int(MAX_SLOW_EJECTED_SHARE * len(fleet))) if name in slow else len(fleet) // 2
            has_lasted = now - record.since >= (_eject_after_seconds(spec) if name in slow else 0.5 * spec.interval)
            is_measured = _measure_fault(record, metrics, spec) is not None
            is_broken = name in failing and metrics.fault_ratio > BROKEN_ERROR_RATIO
            can_eject = is_broken or _has_spare_capacity(fleet, len(ejected_names) + 1, unknown=name in failing)
            may_be_shedding = record.by_rejections and not is_broken  # some metrics do not tell a 429 from other 4xx
            if (name in slow and not spec.is_llm) or may_be_shedding:
                can_eject = can_eject and _can_carry_load(fleet, ejected_names | {name}, spec.stated_slots or 1)
            if has_lasted and is_measured and len(ejected_names) < max_ejected and can_eject:
                times = min(record.ejections + 1, MAX_EJECTION_MULTIPLE)
                records[name] = replace(record, until=now + times * _ejection_seconds(view), ejections=times)
                ejected_names.add(name)
    if panic:
        # A shared outage stays in the metrics for a window. The last instance to show it is not an outlier.
        records |= {name: replace(records[name], since=now + _shown_seconds(view)) for name in failing}
    else:
        records |= _ejected_by_clients(view, fleet, records)
    return ejections_in_force(view, records, panic=panic)


def ejections_in_force(view: ServiceView, records: Mapping[str, OutlierRecord], *, panic: bool) -> Ejections:
    """Return the ejections that these records amount to now, without starting any."""
    spec = view.policy.spec
    now = view.now
    ejected = {
        m.name: _ejection_reason(records[m.name], m, spec, now)
        for m in view.fleet
        if m.routable
        and m.name in records
        and _is_ejected(records[m.name], now)
        and records[m.name].uid == m.memory.uid
    }
    return Ejections(
        ejected={} if panic else ejected,
        back_at={n: r.until for n, r in records.items() if r.until is not None and now >= r.until},
        panic=panic,
        records=records,
    )


def _fails_by_input(member: Member, fleet: list[Member], view: ServiceView) -> bool:
    """Return whether inputs that also fail on other instances explain the errors in an instance's metrics."""
    if member.facts.is_rejecting or member.memory.endpoint in view.service.client_errors:
        return False
    peers = [m for m in fleet if m is not member]
    peer_ratios = [m.facts.errors or 0.0 for m in peers]
    if (member.facts.errors or 0.0) < PEER_ERROR_FACTOR * median_low(peer_ratios or [0.0]):
        return True
    # A bad job's retries may alternate between only two instances. The gateways' reports leave those attempts out.
    has_job_retries = view.policy.spec.jobs is not None and known(view.service.traffic) is not None
    return has_job_retries and _errors_rps(member) < PEER_ERROR_FACTOR * fsum(map(_errors_rps, peers))


def _errors_rps(member: Member) -> float:
    return (member.facts.errors or 0.0) * (member.facts.rate or 0.0)


def _ejected_by_clients(
    view: ServiceView, fleet: list[Member], records: Mapping[str, OutlierRecord]
) -> dict[str, OutlierRecord]:
    """Return new ejections of the instances that clients see fail. A failure on most instances is an overload."""
    reported = view.service.client_errors
    if not reported:
        return {}
    ejected_names = {name for name, record in records.items() if _is_ejected(record, view.now)}
    ratios = {m.name: reported.get(m.memory.endpoint or "", 0.0) for m in fleet}
    failing = [
        m for m in fleet if m.name not in ejected_names and ratios[m.name] > failing_error_ratio(view.policy.spec)
    ]
    if len(ejected_names) + len(failing) > len(fleet) // 2:
        return {}
    ejected = {}
    for m in failing:
        if m.name in view.faults and not m.facts.is_rejecting:
            continue  # its own metrics show the fault, so the rules for those apply; clients see a 4xx more exactly
        if m.name in records and _has_just_returned(records[m.name], view):
            continue  # it has had no requests yet, so the reports are about earlier ones
        ratio = ratios[m.name]
        if ratio <= BROKEN_ERROR_RATIO and not _has_spare_capacity(
            fleet, len(ejected_names) + len(failing), unknown=True
        ):
            continue
        times = min(records[m.name].ejections + 1, MAX_CLIENT_EJECTION_MULTIPLE) if m.name in records else 1
        until = view.now + times * FAILURE_REPORT_SECONDS  # as long as a report lasts
        ejected[m.name] = OutlierRecord(
            m.memory.uid, InstanceFault.FAILING, ratio, view.now, until, times, by_clients=True
        )
    return ejected


def _has_just_returned(record: OutlierRecord, view: ServiceView) -> bool:
    """Return whether an ejection has ended within the last interval.

    A report can outlast it, if a request in flight failed after its start, or if Redis could not be updated.
    """
    return record.until is not None and 0.0 <= view.now - record.until < view.policy.spec.interval


def _eject_after_seconds(spec: Spec) -> float:
    """Return how long an instance must be slow before it is ejected."""
    return 0.0 if spec.routing is None else spec.routing.ejectAfter


def _shown_seconds(view: ServiceView) -> float:
    """Return for how long the metrics still show an error."""
    return view.policy.spec.signals.window + view.service.store_lag_seconds


def _ejection_seconds(view: ServiceView) -> float:
    """Return the length of a first ejection. It outlasts the rate window, so that the old errors have left the
    metrics.
    """
    spec = view.policy.spec
    return max(_eject_after_seconds(spec), _shown_seconds(view) + spec.interval)


def _is_ejected(record: OutlierRecord, now: float) -> bool:
    """Return whether the record's ejection is still in force."""
    return record.until is not None and now < record.until


def _update_record(member: Member, view: ServiceView, before: OutlierRecord | None) -> OutlierRecord | None:
    """Return an instance's outlier record after this tick, or None once there is nothing left to remember."""
    spec, metrics, now = view.policy.spec, member.facts, view.now
    if before is not None and before.uid != member.memory.uid:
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
    fault = view.faults.get(member.name)
    by_rejections = metrics.is_rejecting
    if before is None:
        before = OutlierRecord(member.memory.uid, None, 0.0, now)
    elif fault is None and metrics.rate != 0.0 and _measure_fault(before, metrics, spec) is None:
        fault = before.fault  # a missing signal does not clear a fault
        by_rejections = before.by_rejections
    if fault is None and (before.until is None or now - before.until > MAX_EJECTION_MULTIPLE * _ejection_seconds(view)):
        return None
    # After an ejection has ended, a fault counts from now.
    is_new_fault = fault is not before.fault or (before.until is not None and before.since < before.until)
    is_recovering = metrics.is_rejecting and (metrics.rejections or 0.0) < RECOVERING_FACTOR * before.value
    since = max(now, before.since) if is_recovering else before.since
    if is_new_fault:
        since = now
    record = replace(before, fault=fault, since=since, by_rejections=by_rejections)
    return replace(record, value=_measure_fault(record, metrics, spec) or before.value)


def _measure_fault(record: OutlierRecord, metrics: InstanceMetrics, spec: Spec) -> float | None:
    """Return the current value of the metric that shows a record's fault, or None if it is missing."""
    if record.by_rejections:
        return metrics.rejections
    return metrics.errors if record.fault is InstanceFault.FAILING else judged_latency(metrics, spec)


def _has_spare_capacity(fleet: list[Member], ejected_count: int, *, unknown: bool) -> bool:
    """Return whether the fleet could carry its load with this many instances ejected; `unknown` if loads are
    missing.
    """
    loads = [load for m in fleet if (load := m.facts.load) is not None]
    return unknown if len(loads) < len(fleet) else fsum(loads) <= SATURATED_UTILISATION * (len(fleet) - ejected_count)


def _can_carry_load(fleet: list[Member], excluded: set[str], slots: int) -> bool:
    """Return whether the other instances are fast enough for all requests. An idle CPU does not show that of a GPU."""
    # A 4xx takes no time, so it is no sign of capacity. It is load only if another server would accept the request.
    others = (m for m in fleet if m.name not in excluded)
    capacity_rps = fsum(_capacity_rps(m, slots) * (1.0 - (m.facts.rejections or 0.0)) for m in others)
    return fsum(_valid_rps(m.facts) for m in fleet) <= SATURATED_UTILISATION * capacity_rps


def _valid_rps(metrics: InstanceMetrics) -> float:
    """Return an instance's requests/s that a healthy one would not reject."""
    return (metrics.rate or 0.0) * (1.0 - (metrics.rejections or 0.0) + metrics.excess_rejections)


def _capacity_rps(member: Member, slots: int) -> float:
    """Return what an instance can serve. Unlike its speed, this assumes no more slots than the policy states."""
    metrics = member.facts
    if Signal.UTILISATION in metrics.fresh and metrics.utilisation:
        return metrics.served / metrics.utilisation
    if not metrics.latency:
        return member.memory.capacity or 0.0
    return max(metrics.served + 1.0 / metrics.latency, slots / metrics.latency)


def _ejection_reason(record: OutlierRecord, member: Member, spec: Spec, now: float) -> Reason:
    """Return the reason that the ranking shows for an ejected instance."""
    seconds = (record.until or now) - now
    if record.by_clients:
        return Code.ClientFailures(errors=record.value, seconds=seconds)
    if record.by_rejections:
        return Code.Rejecting(share=record.value, seconds=seconds)
    if record.fault is InstanceFault.FAILING:
        return Code.Failing(errors=record.value, threshold=failing_error_ratio(spec), seconds=seconds)
    if is_judged_by_tokens(spec):
        reason = Code.SlowTokens(ratio=record.value / spec.slo.latency, seconds=seconds)
        return reason.and_(*instance_violations(spec, member))
    return Code.Slow(latency=record.value, threshold=slow_latency_seconds(spec), seconds=seconds)
