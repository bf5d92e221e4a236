"""The instances of a service: their fresh metrics, their remembered state and their estimated capacity.

A metric without a fresh sample is None.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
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
COMPARABLE_SIGNALS = UTILISATIONS | {Signal.ERRORS}
CAPACITY_SIGNALS = COMPARABLE_SIGNALS | {Signal.IN_FLIGHT}
"""The signals besides the rate that a capacity rests on. Without one of them, the estimate would be too high."""
PER_REQUEST_SIGNALS = frozenset({_LATENCY, _QUANTILE, _ERRORS, Signal.TTFT, Signal.ITL, Signal.TOKENS, Signal.ITL_MEAN})
"""The signals that do not exist while an instance gets no requests."""
NONE: frozenset[Signal] = frozenset()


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


def learn_capacities(fleet: tuple[Member, ...], window: float, now: float, *, trusted: bool) -> tuple[Member, ...]:
    """Return the members with their capacity estimates, in requests/s, updated from this tick's metrics.

    Capacity is rate / (utilisation + error ratio), as in gRPC's weighted round robin (proposal A58). Unlike latency,
    that hardly changes with load, so it stays valid while samples age.

    Args:
        window: the seconds that a rate covers.
        trusted: whether Prometheus has answered completely. Partial sums are too low, so nothing is learned from them.
    """
    # If no instance reports a utilisation, use requests in flight, which makes the capacity 1 / response time.
    # That is another scale, so it is never mixed with real capacities, even during a gap in one utilisation.
    lacks_utilisation = all(
        member.facts.utilisation is None and UTILISATIONS.isdisjoint(member.facts.gaps) for member in fleet
    )
    majority_signals = _majority_signals(member.facts.fresh for member in fleet if member.seen is not None)
    measured = {}
    for member in fleet if trusted else ():
        metrics = member.facts
        utilisation = (
            metrics.in_flight
            if lacks_utilisation
            and not (metrics.awaits_utilisation and _started_within(member, now, UTILISATION_DELAY_SECONDS))
            else metrics.utilisation
        )
        if (
            metrics.rate == 0.0
            and metrics.in_flight
            and metrics.in_flight >= MIN_REQUESTS_FOR_EVIDENCE
            and utilisation
            and member.memory.capacity
        ):
            # No request has finished in a whole window: the server hangs, or its answers are very long.
            measured[member.name] = min(member.memory.capacity, 1.0 / (window * utilisation))
            continue
        # With a signal missing or a partial rate window, the measurement is wrong, so the last estimate stays.
        if (
            not metrics.rate
            or not utilisation
            or utilisation < MIN_UTILISATION
            or (metrics.gaps and not CAPACITY_SIGNALS.isdisjoint(metrics.gaps))
        ):
            continue
        if metrics.age is not None and metrics.age > LATE_SAMPLE_WINDOW_SHARE * window:
            continue
        if member.memory.capacity is None and (
            not majority_signals <= metrics.fresh or _started_within(member, now, window)
        ):
            continue
        measured[member.name] = metrics.served / (utilisation + (metrics.errors or 0.0))
    if not lacks_utilisation:
        measured |= _latency_adjusted_capacities(measured, fleet)
    max_capacity = MAX_CAPACITY_MEDIAN_FACTOR * median_low(measured.values()) if measured else 0.0
    members = []
    for member in fleet:
        memory, new, signals_seen = (
            member.memory,
            measured.get(member.name),
            member.facts.signals_seen or member.memory.known,
        )
        if new is not None:
            new = min(new, max_capacity) if max_capacity > 0.0 else new
            before = new if memory.capacity is None else memory.capacity
            capacity = before + CAPACITY_SMOOTHING * (new - before)
            memory = InstanceState(
                memory.uid, capacity, memory.endpoint, memory.routable, memory.serving_since, signals_seen
            )
        elif signals_seen != memory.known:
            memory = replace(memory, known=signals_seen)
        members.append(member if memory is member.memory else Member(member.name, member.seen, memory, member.facts))
    return tuple(members)


def estimate_capacities(fleet: tuple[Member, ...]) -> dict[str, float]:
    """Return each instance's capacity in requests/s. An unknown one gets the fleet's median, or 1 if none is known."""
    capacities = [member.memory.capacity for member in fleet if member.memory.capacity]
    middle = median_low(capacities) if capacities else 1.0
    return {member.name: middle if member.memory.capacity is None else member.memory.capacity for member in fleet}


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


def _majority_signals(fresh: Iterable[AbstractSet[Signal]]) -> frozenset[Signal]:
    """Return the capacity signals that most instances report. An instance without them cannot be compared."""
    every = list(fresh)
    return frozenset(
        signal for signal in COMPARABLE_SIGNALS if 2 * sum(signal in signals for signals in every) > len(every)
    )


def _started_within(member: Member, now: float, seconds: float) -> bool:
    """Return whether an instance began to serve less than `seconds` ago."""
    stamps = (member.memory.serving_since, None if member.seen is None else member.seen.ready_at)
    return any(stamp is not None and abs(now - stamp) < seconds for stamp in stamps)  # clocks differ
