"""The instances of a service: their fresh metrics, their remembered state and their estimated capacity.

A metric without a fresh sample is None.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from functools import lru_cache
from math import inf
from operator import attrgetter
from statistics import median_high, median_low
from typing import NamedTuple

from trimtab_common.policy.base import Slo
from trimtab_common.signals import Signal
from trimtab_controller.model.sample import IDLE, Fresh, Sample, fresh_values
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot
from trimtab_controller.model.state import InstanceState, PolicyState

# Enum member lookups are slow, and this code runs for up to 20,000 instances per tick.
_RATE, _ERRORS, _IN_FLIGHT, _UTILISATION = Signal.RATE, Signal.ERRORS, Signal.IN_FLIGHT, Signal.UTILISATION
_LATENCY, _QUANTILE, _MEMORY, _CPU = Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.MEMORY, Signal.CPU

MIN_UTILISATION = 0.001
"""Below this a server is idle, and its utilisation says nothing about its capacity."""
MIN_REQUESTS_FOR_EVIDENCE = 5.0
"""The requests within a rate window that are needed to call an instance slow, or the errors to call it failing."""
CAPACITY_SMOOTHING = 0.3
"""The weight of a new measurement in the capacity estimate. Higher follows changes sooner, but is noisier."""
MAX_CAPACITY_MEDIAN_FACTOR = 10.0
"""A capacity above this multiple of the fleet's median is capped, because the exporter is probably wrong."""
LATE_SAMPLE_WINDOW_SHARE = 0.3
"""A sample older than this share of the rate window is not used for capacity, as its series may be ending."""
UTILISATION_DELAY_SECONDS = 180.0
"""How long a new instance may lack a utilisation: a CPU rate covers two minutes, scraped once a minute."""
UTILISATIONS = frozenset({Signal.CPU, Signal.UTILISATION})
SCALE_SIGNALS = UTILISATIONS | {Signal.IN_FLIGHT}
CAPACITY_SIGNALS = SCALE_SIGNALS | {Signal.ERRORS}
"""The signals besides the rate that a capacity rests on. Without one of them, the estimate would be too high."""
PER_REQUEST_SIGNALS = frozenset({_LATENCY, _QUANTILE, _ERRORS, Signal.TTFT, Signal.ITL, Signal.TOKENS, Signal.ITL_MEAN})
"""The signals that do not exist while an instance gets no requests."""
NONE: frozenset[Signal] = frozenset()

Scale = frozenset[Signal]
"""The signals that a utilisation was computed from. Capacities on different scales cannot be compared."""


@dataclass(slots=True)
class InstanceMetrics:
    """One instance's fresh metrics, in seconds, requests, requests/s and ratios. None means no fresh sample.

    Args:
        utilisation: the highest of its CPU usage and its own utilisation; None while it is idle.
        latency: the mean response time.
        quantile: the response time at the SLO's quantile, or else the mean. With an SLO on tokens, it is scaled to
            exceed `slo.latency` by as much as the worst objective exceeds its own limit.
        age: the age of its youngest sample, fresh or stale.
        no_fresh_rate: it has no fresh request rate, or no fresh sample at all if no rate is defined.
        stale: one of its samples is stale.
        fresh: the signals that have a fresh sample.
        gaps: the signals that were fresh before and are not now.
        signals_seen: every signal that has ever been fresh.
        awaits_utilisation: a utilisation signal is defined, but none is fresh.
    """

    rate: float | None = None
    utilisation: float | None = None
    errors: float | None = None
    latency: float | None = None
    quantile: float | None = None
    in_flight: float | None = None
    memory: float | None = None
    cpu: float | None = None
    age: float | None = None
    no_fresh_rate: bool = True
    stale: bool = False
    fresh: AbstractSet[Signal] = NONE
    gaps: frozenset[Signal] = NONE
    signals_seen: frozenset[Signal] = NONE
    awaits_utilisation: bool = False

    @property
    def served(self) -> float:
        """Return the successful requests/s. Counting errors would make a server that fails fast look fast."""
        return (self.rate or 0.0) * (1.0 - (self.errors or 0.0))

    @property
    def load(self) -> float | None:
        """Return the utilisation, 0 if the instance reports being idle, or None if it is unknown."""
        if self.utilisation is not None:
            return self.utilisation
        return 0.0 if _CPU in self.fresh or _UTILISATION in self.fresh or self.rate == 0.0 else None


NOTHING = InstanceMetrics()


def instance_metrics(
    instance: Instance, slots: int | None, known: frozenset[Signal] = NONE, slo: Slo | None = None
) -> InstanceMetrics:
    """Extract one instance's fresh metrics from its samples.

    Args:
        slots: how many requests it serves at once, if the policy says so. In-flight requests divided by slots then
            stand in for a missing utilisation.
        known: the signals that it has reported before.
        slo: the SLO, if it has token objectives.
    """
    signals = instance.signals
    values, age, stale = fresh_values(signals)
    get = values.get
    rate, errors, in_flight, cpu, latency = get(_RATE), get(_ERRORS), get(_IN_FLIGHT), get(_CPU), get(_LATENCY)
    if errors is not None and errors > 1.0:
        errors = 1.0
    full = _highest_utilisation(cpu, get(_UTILISATION), in_flight, slots)
    dark = rate is None if _RATE in signals else bool(signals) and not values
    quantile = get(_QUANTILE, latency)
    if slo is not None:
        quantile = _worst_slo_latency(values, quantile, slo)
    told = known if known.issuperset(values) else known.union(values)
    # Usually every signal is fresh, so the shared set can be reused.
    fresh = told if len(told) == len(values) else frozenset(values)
    facts = InstanceMetrics(
        rate, full, errors, latency, quantile, in_flight, get(_MEMORY), cpu, age, dark, stale, fresh
    )
    facts.signals_seen = told
    if len(values) < len(signals):
        facts.gaps = _signal_gaps(signals, known, fresh)
        facts.awaits_utilisation = (_CPU in signals or _UTILISATION in signals) and not (
            _CPU in values or _UTILISATION in values
        )
    return facts


def _worst_slo_latency(values: Mapping[Signal, float], answer: float | None, slo: Slo) -> float | None:
    """Return the worst objective's ratio to its limit, expressed on the scale of `slo.latency`; None without data."""
    over = [slo.latency * values[signal] / seconds for signal, seconds in slo.tokens.items() if signal in values]
    if answer is not None and slo.latency_applies:
        over.append(answer)
    return max(over, default=None)


def _highest_utilisation(
    cpu: float | None, own: float | None, in_flight: float | None, slots: int | None
) -> float | None:
    """Return the higher of the CPU usage and the server's own utilisation, or None if it is idle or unknown."""
    if own is None and slots is not None and in_flight is not None:
        own = in_flight / slots
        # Alone it may pass 1: capacity is then slots ÷ response time, where a capped one would follow the traffic.
        own = own if cpu is None else min(1.0, own)
    full = cpu if own is None else own if cpu is None or own >= cpu else cpu
    return full if full is not None and full >= MIN_UTILISATION else None


def _signal_gaps(
    signals: Mapping[Signal, Sample], known: frozenset[Signal], fresh: AbstractSet[Signal]
) -> frozenset[Signal]:
    """Return the signals that an instance has reported before but that are not fresh now.

    Per-request signals do not count while its request rate is zero, and neither does an empty histogram.
    """
    if known <= fresh:
        return NONE
    missing = frozenset(signal for signal in known.intersection(signals) - fresh if signals[signal] != IDLE)
    rate = signals.get(_RATE)
    return missing - PER_REQUEST_SIGNALS if isinstance(rate, Fresh) and rate.value <= 0.0 else missing


class Member(NamedTuple):
    """One instance of the fleet.

    Args:
        seen: as observed in this tick; None if it is not listed, but not known to be gone either.
        memory: its remembered state, reset if its pod has been replaced.
        facts: its fresh metrics.
    """

    name: str
    seen: Instance | None
    memory: InstanceState
    facts: InstanceMetrics = NOTHING

    @property
    def routable(self) -> bool:
        """Return whether requests may be sent to it, as far as is known. Missing data never excludes an instance."""
        return self.memory.routable is not False

    @property
    def ending(self) -> bool:
        """Return whether its pod is terminating."""
        return self.seen is not None and self.seen.terminating


NEVER_SEEN = InstanceState()


def build_members(
    service: ServiceSnapshot,
    memory: PolicyState,
    ranking: Mapping[str, float],
    slots: int | None,
    slo: Slo | None = None,
) -> tuple[Member, ...]:
    """Return every instance that exists or may still exist, with its state and metrics, sorted by name.

    Args:
        ranking: the published weights by instance.
        slots: how many requests an instance serves at once, if the policy says so.
        slo: the SLO, if it has token objectives.
    """
    members, begun = [], memory.at is not None and memory.begun
    for instance in service.instances:
        name, uid = instance.name, instance.uid
        before = memory.instances.get(name, NEVER_SEEN)
        replaced = uid != before.uid and uid is not None and before.uid is not None
        after = _update_instance_state(instance, NEVER_SEEN if replaced else before)
        # An unchanged instance is not new. After a controller restart, only the ranking shows which ones are.
        if after is not before and after.routable is not False and (begun or ranking):
            new = name not in memory.instances and not ranking.get(name)
            if replaced or before.routable is False or new:
                after = replace(after, serving_since=service.at)
        members.append(Member(name, instance, after, instance_metrics(instance, slots, after.known, slo)))
    if not service.instances_complete:
        gone = {*ranking, *memory.instances} - {member.name for member in members}
        members += [Member(name, None, memory.instances.get(name, NEVER_SEEN)) for name in gone]
    members.sort(key=attrgetter("name"))
    return tuple(members)


def _update_instance_state(instance: Instance, before: InstanceState) -> InstanceState:
    """Update an instance's remembered uid, endpoint and readiness with whatever this tick knows of them."""
    routable = False if instance.terminating else before.routable if instance.ready is None else instance.ready
    is_unjudged = instance.ready is None and before.uid is None and not instance.terminating
    if routable is False and is_unjudged:
        routable = None  # without Kubernetes, no readiness report follows when a server wakes or is up again
    uid = before.uid if instance.uid is None else instance.uid
    endpoint = before.endpoint if instance.endpoint is None else instance.endpoint
    if uid == before.uid and endpoint == before.endpoint and routable == before.routable:
        return before
    return replace(before, uid=uid, endpoint=endpoint, routable=routable)


def learn_capacities(
    fleet: tuple[Member, ...], window: float, now: float, slots: int | None, *, trusted: bool
) -> tuple[Member, ...]:
    """Return the members with their capacity estimates, in requests/s, updated from this tick's metrics.

    Capacity is rate / (utilisation + error ratio), as in gRPC's weighted round robin (proposal A58). Unlike latency,
    that hardly changes with load, so it stays valid while samples age.

    Each source of utilisation gives another scale. A remembered capacity is always on the scale of its instance's
    `known` signals: nothing is measured during a gap, and the estimate starts over when the scale changes.

    Args:
        window: the seconds that a rate covers.
        slots: how many requests an instance serves at once, if the policy says so.
        trusted: whether Prometheus has answered completely. Partial sums are too low, so nothing is learned from them.
    """
    measured = _measure_capacities(fleet, window, now, slots) if trusted else {}
    members = []
    for member in fleet:
        memory = member.memory
        new = measured.get(member.name)
        known = (member.facts.signals_seen or memory.known) if new is None else _signals_in_use(member)
        capacity = _remembered_capacity(memory, known, slots)
        if new is not None:
            capacity = new if capacity is None else capacity + CAPACITY_SMOOTHING * (new - capacity)
        if capacity != memory.capacity or known != memory.known:
            memory = InstanceState(memory.uid, capacity, memory.endpoint, memory.routable, memory.serving_since, known)
        members.append(member if memory is member.memory else Member(member.name, member.seen, memory, member.facts))
    return tuple(members)


@lru_cache(maxsize=256)
def _scale_of(signals: frozenset[Signal], slots: int | None) -> Scale:
    """Return those of an instance's signals that its utilisation is computed from."""
    ignores_in_flight = _UTILISATION in signals or (_CPU in signals and slots is None)
    return signals & (UTILISATIONS if ignores_in_flight else SCALE_SIGNALS)


def _signals_in_use(member: Member) -> frozenset[Signal]:
    """Return a measured instance's known signals, less any utilisation that is no longer defined or stays at zero."""
    metrics = member.facts
    known = metrics.signals_seen
    if metrics.fresh is not known and member.seen is not None:
        known -= SCALE_SIGNALS.difference(member.seen.signals)
    if metrics.utilisation is None:
        known -= UTILISATIONS - metrics.gaps
    return known


def _remembered_capacity(memory: InstanceState, signals: frozenset[Signal], slots: int | None) -> float | None:
    """Return an instance's last estimate; None if these signals give another scale."""
    if signals is memory.known or not memory.known:
        return memory.capacity
    return memory.capacity if _scale_of(signals, slots) == _scale_of(memory.known, slots) else None


def _measure_capacities(fleet: tuple[Member, ...], window: float, now: float, slots: int | None) -> dict[str, float]:
    """Return this tick's capacity of each instance that can be measured, on its own scale."""
    listed = [member for member in fleet if member.seen is not None]
    # If no instance has a utilisation, requests in flight stand in, which makes the capacity 1 / response time.
    lacks_utilisation = all(member.facts.utilisation is None for member in listed)
    waits_for_utilisation = lacks_utilisation or any(UTILISATIONS & member.facts.fresh for member in listed)
    needs_errors = 2 * sum(member.facts.errors is not None for member in listed) > len(listed)
    by_scale = defaultdict[Scale, dict[str, float]](dict)
    for member in listed:
        metrics = member.facts
        if member.memory.capacity is None:
            is_waiting = waits_for_utilisation and metrics.awaits_utilisation
            delay = max(window, UTILISATION_DELAY_SECONDS) if is_waiting else window
            if _started_within(member, now, delay) or (needs_errors and metrics.errors is None):
                continue
        utilisation = (metrics.in_flight or 0.0) / (slots or 1) if lacks_utilisation else metrics.utilisation
        if not utilisation:
            continue
        signals = _signals_in_use(member)
        if _is_stalled(member):
            before = _remembered_capacity(member.memory, signals, slots) or inf
            capacity = min(before, 1.0 / (window * utilisation))
        elif utilisation >= MIN_UTILISATION and _has_complete_samples(metrics, window):
            capacity = metrics.served / (utilisation + (metrics.errors or 0.0))
        else:
            continue
        by_scale[_scale_of(signals, slots)][member.name] = capacity
    measured: dict[str, float] = {}
    for peers in by_scale.values():
        if not lacks_utilisation:
            peers.update(_latency_adjusted_capacities(peers, listed))
        max_capacity = MAX_CAPACITY_MEDIAN_FACTOR * median_low(peers.values()) or inf
        measured |= {name: min(capacity, max_capacity) for name, capacity in peers.items()}
    return measured


def _is_stalled(member: Member) -> bool:
    """Return whether a server that has worked finished no request in a whole window, although it has several."""
    in_flight = member.facts.in_flight or 0.0
    return member.facts.rate == 0.0 and in_flight >= MIN_REQUESTS_FOR_EVIDENCE and bool(member.memory.capacity)


def _has_complete_samples(metrics: InstanceMetrics, window: float) -> bool:
    """Return whether an instance has served requests, with no signal missing and no partial rate window."""
    is_late = metrics.age is not None and metrics.age > LATE_SAMPLE_WINDOW_SHARE * window
    return bool(metrics.rate) and not is_late and CAPACITY_SIGNALS.isdisjoint(metrics.gaps)


def estimate_capacities(fleet: tuple[Member, ...], slots: int | None, *, is_relative: bool) -> dict[str, float]:
    """Return each instance's capacity on one scale. An unknown one gets the fleet's median, or 1 if none is known.

    An instance is compared only with those that were measured from the same signals. The median instances of these
    groups are assumed to be equally fast.

    Args:
        slots: how many requests an instance serves at once, if the policy says so.
        is_relative: whether the capacities are shares of a healthy LLM server's, and so have one scale already.
    """
    by_scale = defaultdict[Scale, dict[str, float]](dict)
    for member in fleet:
        if member.memory.capacity:
            scale = NONE if is_relative else _scale_of(member.memory.known, slots)
            by_scale[scale][member.name] = member.memory.capacity
    capacities = max(by_scale.values(), key=len, default={})
    if len(by_scale) > 1:
        # Of two unequal instances, the faster is more likely the healthy one.
        reference = median_high(capacities.values())
        capacities = {}
        for peers in by_scale.values():
            typical = median_high(peers.values())
            capacities |= {name: capacity / typical * reference for name, capacity in peers.items()}
    middle = median_low(capacities.values()) if capacities else 1.0
    return {m.name: middle if m.memory.capacity is None else capacities.get(m.name, 0.0) for m in fleet}


def _latency_adjusted_capacities(measured: Mapping[str, float], fleet: Iterable[Member]) -> dict[str, float]:
    """Return reduced capacities for the instances that respond more slowly than their utilisation suggests.

    CPU usage does not reveal a noisy neighbour or a slow GPU. Latency does, as long as requests do not queue, so the
    adjustment fades as the mean number in flight approaches one.
    """
    seconds = {
        member.name: member.facts.latency for member in fleet if member.name in measured and member.facts.latency
    }
    if not seconds:
        return {}
    median_latency, median_capacity, capacities = median_low(seconds.values()), median_high(measured.values()), {}
    for member in fleet:
        latency, capacity = seconds.get(member.name, 0.0), measured.get(member.name, 0.0)
        in_flight = latency * (member.facts.rate or 0.0)  # Little's law
        if capacity > 0.0 and latency > median_latency and in_flight < 1.0:
            expected = median_latency * max(
                1.0, median_capacity / capacity
            )  # a smaller one is slower, and its utilisation says so already
            capacities[member.name] = capacity * min(1.0, expected / latency) ** (1.0 - in_flight * in_flight)
    return capacities


def _started_within(member: Member, now: float, seconds: float) -> bool:
    """Return whether an instance began to serve less than `seconds` ago."""
    stamps = (member.memory.serving_since, None if member.seen is None else member.seen.ready_at)
    return any(stamp is not None and abs(now - stamp) < seconds for stamp in stamps)  # clocks differ
