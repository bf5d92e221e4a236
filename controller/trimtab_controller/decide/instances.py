"""Which instances there are, what the fresh samples of one tick say of each, what is remembered of it, and how much it can serve.

Anything not fresh is None.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, replace
from functools import lru_cache
from operator import attrgetter
from statistics import median_high, median_low
from typing import NamedTuple

from trimtab_controller.model.sample import Fresh, Sample, Signal, fresh_values
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot
from trimtab_controller.model.state import InstanceState, PolicyState
from trimtab_controller.policy.base import Slo

# Looked up once: an enumeration's members take as long to find as the samples, and this runs for each of 20,000 instances.
_RATE, _ERRORS, _IN_FLIGHT, _UTILISATION = Signal.RATE, Signal.ERRORS, Signal.IN_FLIGHT, Signal.UTILISATION
_LATENCY, _QUANTILE, _MEMORY, _CPU = Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.MEMORY, Signal.CPU

LEAST_UTILISATION = 0.001
"""Below this a server is idle, and its utilisation says nothing about its size."""
PROOF = 5.0
"""Fewer requests prove nothing: an instance fails only with so many failed ones in the rate window, and is slow only with so many in all."""
SMOOTHING = 0.3
"""Share of a new measurement that enters per tick."""
MOST_TIMES_MEDIAN = 10.0
"""No instance counts as more than so many usual ones: beyond that its exporter is wrong."""
LATE = 0.3
"""Share of the rate window from which a sample is late: its series may be ending, and its windows run empty."""
AWAITED_SECONDS = 180.0
"""A utilisation may come so late after an instance began to serve: a CPU over two minutes, scraped up to a minute apart."""
UTILISATIONS = frozenset({Signal.CPU, Signal.UTILISATION})
COMPARED = UTILISATIONS | {Signal.ERRORS}
MEASURED = COMPARED | {Signal.IN_FLIGHT}
"""What a capacity rests on besides the rate. Without one of them the figure could only be too high."""
OF_REQUESTS = frozenset({_LATENCY, _QUANTILE, _ERRORS, Signal.TTFT, Signal.ITL, Signal.TOKENS, Signal.ITL_MEAN})
"""What does not exist while there are no requests."""
NONE: frozenset[Signal] = frozenset()


@dataclass(slots=True)
class Facts:
    """One instance now. Seconds, requests, requests/s, ratios; None is no fresh sample.

    Args:
        utilisation: how full it is, the fullest of what is known; None when idle.
        latency: the mean response time.
        quantile: at the SLO's quantile, else that mean, which is hardly ever above it. With an SLO on tokens it is as far over
            `slo.latency` as the worst of them is over its own.
        age: of its youngest sample, fresh or stale.
        dark: without a fresh request rate; where no rate is defined, without any fresh sample.
        stale: any sample that was fresh once.
        fresh: the signals with a fresh sample.
        gaps: the defined signals that were fresh once and are not now. A gap is no zero and no best: what was known counts on.
        told: the signals that were ever fresh, with those of now.
        awaits: a utilisation is defined, and none is fresh.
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
    dark: bool = True
    stale: bool = False
    fresh: AbstractSet[Signal] = NONE
    gaps: frozenset[Signal] = NONE
    told: frozenset[Signal] = NONE
    awaits: bool = False

    @property
    def served(self) -> float:
        """Requests/s without those that failed: a server that fails fast would otherwise look fast."""
        return (self.rate or 0.0) * (1.0 - (self.errors or 0.0))

    @property
    def load(self) -> float | None:
        """How full it is, 0 when it says that it idles or serves no request; None when it does not say."""
        if self.utilisation is not None:
            return self.utilisation
        return 0.0 if _CPU in self.fresh or _UTILISATION in self.fresh or self.rate == 0.0 else None


NOTHING = Facts()


def facts_of(instance: Instance, slots: int | None, known: frozenset[Signal] = NONE, slo: Slo | None = None) -> Facts:
    """The facts of one instance.

    Args:
        instance: as observed.
        slots: requests that it serves at once, if the policy says so: then in-flight ÷ slots stands in for a
            utilisation of the server's own.
        known: the signals that it has ever told.
        slo: what the service promises, where that is more than a response time.
    """
    signals = instance.signals
    values, age, stale = fresh_values(signals)
    get = values.get
    rate, errors, in_flight, cpu, latency = get(_RATE), get(_ERRORS), get(_IN_FLIGHT), get(_CPU), get(_LATENCY)
    if errors is not None and errors > 1.0:
        errors = 1.0
    full = _full(cpu, get(_UTILISATION), in_flight, slots)
    dark = rate is None if _RATE in signals else bool(signals) and not values
    quantile = get(_QUANTILE, latency)
    if slo is not None:
        quantile = _worst(values, quantile, slo)
    told = _once(known if known.issuperset(values) else known.union(values))
    # Most tell all that is defined, and always have.
    fresh = told if len(told) == len(values) else frozenset(values)
    facts = Facts(rate, full, errors, latency, quantile, in_flight, get(_MEMORY), cpu, age, dark, stale, fresh)
    facts.told = told
    if len(values) < len(signals):
        facts.gaps = _gaps(signals, known, fresh)
        facts.awaits = (_CPU in signals or _UTILISATION in signals) and not (_CPU in values or _UTILISATION in values)
    return facts


@lru_cache(maxsize=1024)
def _once(signals: frozenset[Signal]) -> frozenset[Signal]:
    """One set for all instances that tell the same."""
    return signals


def _worst(values: Mapping[Signal, float], answer: float | None, slo: Slo) -> float | None:
    """As far over `slo.latency` as the worst of what is promised is over its own; None when none of it is known."""
    over = [slo.latency * values[signal] / seconds for signal, seconds in slo.tokens.items() if signal in values]
    if answer is not None and "latency" in slo.model_fields_set:
        over.append(answer)
    return max(over, default=None)


def _full(cpu: float | None, own: float | None, in_flight: float | None, slots: int | None) -> float | None:
    """The fullest of what is known; None when idle."""
    if own is None and slots is not None and in_flight is not None:
        own = in_flight / slots
        # Alone it may pass 1: capacity is then slots ÷ response time, where a capped one would follow the traffic.
        own = own if cpu is None else min(1.0, own)
    full = cpu if own is None else own if cpu is None or own >= cpu else cpu
    return full if full is not None and full >= LEAST_UTILISATION else None


def _gaps(signals: Mapping[Signal, Sample], known: frozenset[Signal], fresh: AbstractSet[Signal]) -> frozenset[Signal]:
    if known <= fresh:
        return NONE
    missing = known.intersection(signals).difference(fresh)
    rate = signals.get(_RATE)
    return missing - OF_REQUESTS if isinstance(rate, Fresh) and rate.value <= 0.0 else missing


class Member(NamedTuple):
    """One instance.

    Args:
        seen: as observed in this tick; None when it is not listed but not known to be gone either.
        memory: what is remembered of it, already cleared if its pod is another pod now.
        facts: what its fresh samples say.
    """

    name: str
    seen: Instance | None
    memory: InstanceState
    facts: Facts = NOTHING

    @property
    def routable(self) -> bool:
        """Whether requests may be sent to it, as far as was ever known. Silence takes no instance out."""
        return self.memory.routable is not False

    @property
    def ending(self) -> bool:
        """Whether its pod has been asked to stop."""
        return self.seen is not None and self.seen.terminating


NEVER_SEEN = InstanceState()


def members_of(
    service: ServiceSnapshot,
    memory: PolicyState,
    ranking: Mapping[str, float],
    slots: int | None,
    slo: Slo | None = None,
) -> tuple[Member, ...]:
    """Every instance that exists or may still exist, by name.

    Args:
        ranking: the published weights, by instance.
        slots: requests that an instance serves at once, if the policy says so.
        slo: what the service promises, where that is more than a response time.
    """
    members, begun = [], memory.at is not None and memory.begun
    for instance in service.instances:
        name, uid = instance.name, instance.uid
        before = memory.instances.get(name, NEVER_SEEN)
        replaced = uid != before.uid and uid is not None and before.uid is not None
        after = _update(instance, NEVER_SEEN if replaced else before)
        # One that is as it was before does not begin to serve now. After a restart only the ranking knows which are new.
        if after is not before and after.routable is not False and (begun or ranking):
            new = name not in memory.instances and not ranking.get(name)
            if replaced or before.routable is False or new:
                after = replace(after, serving_since=service.at)
        members.append(Member(name, instance, after, facts_of(instance, slots, after.known, slo)))
    if not service.instances_complete:
        gone = {*ranking, *memory.instances} - {m.name for m in members}
        members += [Member(name, None, memory.instances.get(name, NEVER_SEEN)) for name in gone]
    members.sort(key=attrgetter("name"))
    return tuple(members)


def _update(instance: Instance, before: InstanceState) -> InstanceState:
    routable = False if instance.terminating else before.routable if instance.ready is None else instance.ready
    is_unjudged = instance.ready is None and before.uid is None and not instance.terminating
    if routable is False and is_unjudged and Signal.AWAKE in instance.signals:
        routable = None  # without Kubernetes, no readiness report follows when a sleeping server wakes
    uid = before.uid if instance.uid is None else instance.uid
    endpoint = before.endpoint if instance.endpoint is None else instance.endpoint
    if uid == before.uid and endpoint == before.endpoint and routable == before.routable:
        return before
    return replace(before, uid=uid, endpoint=endpoint, routable=routable)


def learn(fleet: tuple[Member, ...], window: float, now: float, *, trusted: bool) -> tuple[Member, ...]:
    """The members with what this tick's samples say of their capacities in their memories: requests/s that each can serve.

    Rate ÷ utilisation hardly changes with the load, so it stays true while the samples age; response time does not. The form,
    rate ÷ (utilisation + errors), is that of gRPC's weighted round robin (proposal A58).

    Args:
        window: seconds that a rate covers.
        now: seconds since the epoch.
        trusted: whether the answer is whole: sums over some of the series are too small, and teach nothing.
    """
    # Where no instance tells a utilisation, requests in flight stand in for it: 1 ÷ response time then compares the instances.
    # That is another scale, so it never stands beside real capacities, nor while the utilisation of one is missing for a time.
    without = all(m.facts.utilisation is None and UTILISATIONS.isdisjoint(m.facts.gaps) for m in fleet)
    usual = _usual(m.facts.fresh for m in fleet if m.seen is not None)
    measured = {}
    for m in fleet if trusted else ():
        f = m.facts
        full = f.in_flight if without and not (f.awaits and _begins(m, now, AWAITED_SECONDS)) else f.utilisation
        if f.rate == 0.0 and f.in_flight and f.in_flight >= PROOF and full and m.memory.capacity:
            # None has ended in a whole window: it hangs, or answers are long.
            measured[m.name] = min(m.memory.capacity, 1.0 / (window * full))
            continue
        # With a part missing, or before its windows are full, the figure is wrong: what was known counts on.
        if not f.rate or not full or full < LEAST_UTILISATION or (f.gaps and not MEASURED.isdisjoint(f.gaps)):
            continue
        if f.age is not None and f.age > LATE * window:
            continue
        if m.memory.capacity is None and (not usual <= f.fresh or _begins(m, now, window)):
            continue
        measured[m.name] = f.served / (full + (f.errors or 0.0))
    if not without:
        measured |= _slower(measured, fleet)
    most = MOST_TIMES_MEDIAN * median_low(measured.values()) if measured else 0.0
    members = []
    for m in fleet:
        memory, new, told = m.memory, measured.get(m.name), m.facts.told or m.memory.known
        if new is not None:
            new = min(new, most) if most > 0.0 else new
            before = new if memory.capacity is None else memory.capacity
            capacity = before + SMOOTHING * (new - before)
            memory = InstanceState(memory.uid, capacity, memory.endpoint, memory.routable, memory.serving_since, told)
        elif told != memory.known:
            memory = replace(memory, known=told)
        members.append(m if memory is m.memory else Member(m.name, m.seen, memory, m.facts))
    return tuple(members)


def estimate(fleet: tuple[Member, ...]) -> dict[str, float]:
    """Requests/s by instance. Nothing known of one: the fleet's median; of none: 1 for each."""
    capacities = [m.memory.capacity for m in fleet if m.memory.capacity]
    middle = median_low(capacities) if capacities else 1.0
    return {m.name: middle if m.memory.capacity is None else m.memory.capacity for m in fleet}


def _slower(measured: Mapping[str, float], fleet: Iterable[Member]) -> dict[str, float]:
    """The capacities that are lower because an instance answers more slowly than its utilisation lets expect.

    CPU does not tell that a neighbour on the node takes half of the time, that a GPU does the work, or that threads only spin. Response
    times do, as long as requests do not wait for each other: they count less the more are inside, and not at all from one on.
    """
    seconds = {m.name: m.facts.latency for m in fleet if m.name in measured and m.facts.latency}
    if not seconds:
        return {}
    usual, size, capacities = median_low(seconds.values()), median_high(measured.values()), {}
    for m in fleet:
        took, capacity = seconds.get(m.name, 0.0), measured.get(m.name, 0.0)
        inside = took * (m.facts.rate or 0.0)  # Little's law
        if capacity > 0.0 and took > usual and inside < 1.0:
            expected = usual * max(1.0, size / capacity)  # a smaller one is slower, and its utilisation says so already
            capacities[m.name] = capacity * min(1.0, expected / took) ** (1.0 - inside * inside)
    return capacities


def _usual(fresh: Iterable[AbstractSet[Signal]]) -> frozenset[Signal]:
    """Of what a capacity rests on, what most of the instances tell: one that lacks it cannot be compared with them."""
    every = list(fresh)
    return frozenset(signal for signal in COMPARED if 2 * sum(signal in signals for signals in every) > len(every))


def _begins(m: Member, now: float, seconds: float) -> bool:
    """Whether it began to serve less than so many seconds ago."""
    stamps = (m.memory.serving_since, None if m.seen is None else m.seen.ready_at)
    return any(stamp is not None and abs(now - stamp) < seconds for stamp in stamps)  # clocks differ
