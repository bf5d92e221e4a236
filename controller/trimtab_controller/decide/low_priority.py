"""Measure the part of low-priority requests in a fleet's load, and what it shows about the spare capacity.

A batch job fills the spare capacity of every replica, and the servers count its requests like any others. Only the
gateways count both kinds apart.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import astuple, dataclass, replace
from enum import Enum, auto
from itertools import pairwise
from math import fsum, inf, sqrt
from statistics import fmean

from trimtab_controller.decide.admission import OVERLOAD_WINDOW_SECONDS, AdmissionView, counter_increases
from trimtab_controller.decide.instance_arrivals import instance_arrivals
from trimtab_controller.decide.instances import Member
from trimtab_controller.model.replicas_state import LowPriorityState, PriorityMix
from trimtab_controller.model.snapshot import AdmissionCounters, ServiceSnapshot
from trimtab_controller.model.state import PolicyState
from trimtab_controller.policy.schema import Spec

SUBSTANTIAL_SHARE = 0.2
"""Low-priority requests get only spare capacity, so this share of the slots or of the work proves that there is some.
A lower one takes a full fleet for one with room; a higher one adds replicas for latency that a batch job causes.
"""
MIN_SERVED_SHARE = 0.1
"""Below this share, a job says nothing about the capacity. Higher takes a single burst for a full fleet."""
DISPLACED_SHARE = 0.5
"""A job counts as displaced at this fraction of its admissions or share. Higher reacts sooner, but also to bursts."""
MIN_ADMITTED_SHARE = 0.8
"""A rise of which less is admitted does not fit, whatever share a job still holds. Higher also reacts to the wait for a
job's last requests; lower delays a scale-up by an evaluation.
"""
MAX_SHORTFALL_SHARE = 0.25
"""A projected load may exceed the capacity by this share and still fit, since a job leaves some of it unused. Lower
adds replicas for a rise that the fleet could serve; higher delays a scale-up by an evaluation.
"""
RISE_DEVIATIONS = 3.0
"""Arrivals within this many standard deviations of their mean are noise. More also hides a small rise in load."""
RAMP_READINGS = 4
"""The readings that are pooled to detect a gradual rise. More detect a slower one, but later."""
PLATEAU_READINGS = 3
"""The readings that are pooled to measure a rise's level, and to detect its end. Fewer mistake noise for either."""
PLATEAU_RISE_SHARE = 0.2
"""A rise has ended once it slows to this share of its pace. Lower learns the capacity later, which costs replicas."""
MAX_SCRAPE_LAG_SECONDS = 60.0
"""How much longer than one rate window a finished request may still show in the servers' metrics."""
MAX_OUTAGE_SECONDS = 300.0
"""How long the last mix is assumed while Redis does not answer. After that, all requests count as demand."""
COUNTERS = ("arrived", "admitted", "low_priority_admitted", "prefill_bytes", "low_priority_prefill_bytes")


class SpareCapacity(Enum):
    """What a batch job, which gets only spare capacity, shows about it."""

    PROVEN = auto()
    """The job keeps a substantial share beside the other requests."""
    UNKNOWN = auto()
    """The job gets too little to prove anything, so latency and refusals decide."""
    EXHAUSTED = auto()
    """A rise in load displaces the job, and needs clearly more than its whole share."""


@dataclass(frozen=True, slots=True)
class LowPriorityView:
    """The part of low-priority requests in the servers' metrics at one tick.

    Args:
        arrivals: the other requests since the last tick; None until the gateways' counters have been read twice.
        admitted_rps: the rate at which those reached the servers, over the rate window.
        recent_admitted_rps: the same over the last `PLATEAU_READINGS`.
        finished_share: the share of the finished requests that have low priority.
        slot_share: the share of the requests in flight that have low priority.
        work_share: the mean of that and of their share of the prefill, since either may limit a server.
        is_substantial: whether low-priority requests shape the servers' metrics.
        latest_slot_share: `slot_share` at the last reading, instead of over the rate window.
        held_slot_share: the same over the time in which an overload is judged.
        is_load_rising: whether the other requests' arrivals have clearly risen, in a step or on a ramp.
        projected_utilisation: the share of the capacity that those arrivals need, judged by the share of the job.
        spare_capacity: what low-priority requests show about the capacity that those arrivals leave.
    """

    arrivals: float | None
    admitted_rps: float
    recent_admitted_rps: float
    finished_share: float
    slot_share: float
    work_share: float
    is_substantial: bool
    latest_slot_share: float
    held_slot_share: float
    is_load_rising: bool
    projected_utilisation: float
    spare_capacity: SpareCapacity

    @property
    def has_spare_capacity(self) -> bool:
        """Return whether low-priority requests prove that the fleet has room for the others."""
        return self.spare_capacity is SpareCapacity.PROVEN

    @property
    def has_lasting_spare_capacity(self) -> bool:
        """Return whether there is such room, and no rise in load is using it up."""
        return self.has_spare_capacity and not self.is_load_rising


def track_priority_mix(
    spec: Spec, service: ServiceSnapshot, fleet: Sequence[Member], admission: AdmissionView | None, memory: PolicyState
) -> LowPriorityState | None:
    """Add this tick's requests to the recent mix of priorities; None unless the gateways report priorities."""
    now = service.at
    before = memory.replicas.low_priority
    if admission is None:
        is_bridged = before is not None and now - before.mixes[-1].at <= MAX_OUTAGE_SECONDS
        return before if is_bridged and spec.admission is not None else None
    counters = admission.state.counters
    if before is None and not _reports_priorities(counters):
        return None
    mix = _measure_mix(counters, now, memory)
    window_seconds = spec.signals.window
    earlier = () if before is None else before.mixes
    mixes = (*(one for one in earlier if now - window_seconds - MAX_SCRAPE_LAG_SECONDS < one.at < now), mix)

    # The servers' counters lag, so only what they count beyond all admitted requests has bypassed the gateways.
    tick_seconds = min(mix.seconds, now - (memory.at or now))
    admitted_rps = mix.admitted_rps + mix.low_priority_rps
    if before is None or not before.mixes[-1].seconds:
        unscraped = admitted_rps * (tick_seconds + _scrape_lag_seconds(fleet))
    else:
        unscraped = before.unscraped + admitted_rps * tick_seconds
    if service.metrics_problem is not None or not tick_seconds:
        return LowPriorityState(mixes, unscraped)
    unscraped -= _server_arrivals(fleet, now, memory)
    mix = replace(mix, direct_rps=max(-unscraped, 0.0) / tick_seconds)
    # Cancelled requests never appear in those counters.
    most_unscraped = MAX_SCRAPE_LAG_SECONDS * max(one.admitted_rps + one.low_priority_rps for one in mixes)
    return LowPriorityState((*mixes[:-1], mix), min(max(unscraped, 0.0), most_unscraped))


def measure_low_priority(
    spec: Spec, state: LowPriorityState | None, fleet: Sequence[Member], now: float, last_tick_at: float | None
) -> LowPriorityView | None:
    """Return the part of low-priority requests in the servers' metrics, or None if there have been none lately."""
    if state is None or not any(mix.has_low_priority for mix in state.mixes):
        return None
    latest = state.mixes[-1]
    lag_seconds = _scrape_lag_seconds(fleet)
    scraped_at = latest.at - lag_seconds
    scraped = [mix for mix in state.mixes if _overlaps(mix, scraped_at - spec.signals.window, scraped_at)] or [latest]
    mean = _mean_mix(scraped)
    readings = [*(mix for mix in state.mixes[:-1] if mix.seconds), latest]
    mean_rps = mean.arrived_rps + mean.direct_rps
    arriving_rps = _lagged_arrival_rps(state.mixes, lag_seconds) if latest.at == now else mean_rps
    return LowPriorityView(
        arrivals=arriving_rps * (now - (last_tick_at or now)) if latest.seconds else None,
        admitted_rps=mean.admitted_rps + mean.direct_rps,
        recent_admitted_rps=fmean(mix.admitted_rps + mix.direct_rps for mix in readings[-PLATEAU_READINGS:]),
        finished_share=_finished_share(scraped),
        slot_share=_slot_share(mean),
        work_share=_work_share(mean),
        is_substantial=_capacity_share(mean) >= SUBSTANTIAL_SHARE,
        latest_slot_share=_slot_share(latest),
        held_slot_share=_held_slot_share(readings),
        is_load_rising=_is_load_rising(readings),
        projected_utilisation=_project_utilisation(readings),
        spare_capacity=_judge_spare_capacity(readings),
    )


def _reports_priorities(counters: AdmissionCounters) -> bool:
    """Return whether a gateway has written any of the fields that those of 0.3.0 do not know."""
    has_gauges = counters.low_priority_waiting or counters.low_priority_in_flight
    return bool(counters.prefill_bytes or counters.low_priority_admitted or has_gauges)


def _measure_mix(counters: AdmissionCounters, now: float, memory: PolicyState) -> PriorityMix:
    """Return the gateways' gauges, and their rates since the previous reading if there is one."""
    before = memory.replicas.admission
    gauges = PriorityMix(
        now,
        in_flight=counters.in_flight,
        low_priority_in_flight=counters.low_priority_in_flight,
        low_priority_waiting=counters.low_priority_waiting,
    )
    if before is None or not before.totals or before.totals[-1].at >= now:
        return gauges
    since = before.totals[-1].at
    counts = counter_increases(COUNTERS, before.counters, counters, since, now)
    if counts is None:
        return gauges
    arrived, admitted, low_priority, prefill, low_priority_prefill = (count / (now - since) for count in counts)
    if admitted and not prefill and not low_priority:
        gauges = PriorityMix(now, in_flight=counters.in_flight)  # a gateway of 0.3.0 never resets the other gauges
    return replace(
        gauges,
        seconds=now - since,
        arrived_rps=arrived,
        admitted_rps=admitted,
        low_priority_rps=low_priority,
        prefill_bytes_per_second=prefill,
        low_priority_bytes_per_second=low_priority_prefill,
    )


def _server_arrivals(fleet: Sequence[Member], now: float, memory: PolicyState) -> float:
    """Return the requests of any priority that the servers have counted since their counters were last read."""
    before = memory.replicas.arrivals
    if before is None:
        return 0.0
    updates = (instance_arrivals(member, before.counters.get(member.name), now - before.at) for member in fleet)
    return fsum(update[0] for update in updates if update is not None)


def _scrape_lag_seconds(fleet: Sequence[Member]) -> float:
    """Return the mean age of the servers' latest samples."""
    ages = [member.facts.age for member in fleet if member.facts.age is not None]
    return min(fsum(ages) / len(ages), MAX_SCRAPE_LAG_SECONDS) if ages else 0.0


def _overlaps(mix: PriorityMix, start: float, end: float) -> bool:
    """Return whether the middle of a reading's interval lies within a window."""
    return mix.seconds > 0.0 and start < mix.at - mix.seconds / 2.0 <= end


def _mean_mix(mixes: Sequence[PriorityMix]) -> PriorityMix:
    """Return the mean of each figure over some readings."""
    return PriorityMix(*(fsum(column) / len(mixes) for column in zip(*map(astuple, mixes), strict=True)))


def _lagged_arrival_rps(mixes: Sequence[PriorityMix], lag_seconds: float) -> float:
    """Return the other requests' latest arrival rate, in which admissions lag as in the servers' counters.

    The history of the rate then does not depend on its source. A rise that showed earlier would look steeper to the
    backtest in `error_budget`, which would reserve headroom for it.
    """
    latest = mixes[-1]
    arrival_rps = latest.arrived_rps + latest.direct_rps
    if len(mixes) < 2 or not latest.seconds or not mixes[-2].seconds:
        return arrival_rps
    unscraped_share = min(lag_seconds / latest.seconds, 1.0)
    return arrival_rps - unscraped_share * (latest.admitted_rps - mixes[-2].admitted_rps)


def _finished_share(mixes: Sequence[PriorityMix]) -> float:
    """Return the low-priority share of the finished requests: those admitted, less the growth of those in flight.

    The servers' rate counts a request when it finishes. Admissions lead that by a response's duration, which would
    distort the tokens per request whenever the load changes.
    """
    mean = _mean_mix(mixes)
    first, last = mixes[0], mixes[-1]
    seconds = (last.at - first.at) or inf
    low_priority_rps = mean.low_priority_rps - (last.low_priority_in_flight - first.low_priority_in_flight) / seconds
    other_rps = mean.admitted_rps - (last.in_flight - first.in_flight) / seconds
    return _share(max(low_priority_rps, 0.0), max(other_rps, 0.0) + mean.direct_rps)


def _slot_share(mix: PriorityMix) -> float:
    """Return the low-priority share of the requests in flight. Direct requests take as long as the gateways' do."""
    if mix.admitted_rps:
        direct = mix.direct_rps * mix.in_flight / mix.admitted_rps
    else:
        direct = mix.direct_rps * mix.low_priority_in_flight / mix.low_priority_rps if mix.low_priority_rps else 0.0
    return _share(mix.low_priority_in_flight, mix.in_flight + direct)


def _held_slot_share(mixes: Sequence[PriorityMix]) -> float:
    """Return the mean low-priority share of the requests in flight within the overload window."""
    start = mixes[-1].at - OVERLOAD_WINDOW_SECONDS
    shares = [fmean(map(_slot_share, interval)) for interval in pairwise(mixes) if interval[1].at > start]
    return fmean(shares) if shares else _slot_share(mixes[-1])


def _work_share(mix: PriorityMix) -> float:
    """Return the low-priority share of the servers' work."""
    slot_share = _slot_share(mix)
    if not mix.prefill_bytes_per_second and not mix.low_priority_bytes_per_second:
        return slot_share
    prefill_share = _share(mix.low_priority_bytes_per_second, mix.prefill_bytes_per_second)
    gateway_share = 1.0 - _share(mix.direct_rps, mix.admitted_rps + mix.low_priority_rps)
    return (slot_share + gateway_share * prefill_share) / 2.0


def _capacity_share(mix: PriorityMix) -> float:
    """Return the share of the capacity that low-priority requests use. Long responses need hardly any prefill."""
    return max(_slot_share(mix), _work_share(mix))


def _rise_factor(mixes: Sequence[PriorityMix], readings: int) -> float:
    """Return the factor by which the others' arrivals have risen in the last readings; 1 if that may be noise."""
    earlier, recent = mixes[:-readings], mixes[-readings:]
    if not earlier:
        return 1.0
    arrived = fsum(mix.arrived_rps * mix.seconds for mix in recent)
    expected = max(_mean_mix(earlier).arrived_rps * fsum(mix.seconds for mix in recent), 1.0)
    deviation = sqrt(expected * len(mixes) / len(earlier))  # includes the noise of the earlier mean
    return arrived / expected if arrived > expected + RISE_DEVIATIONS * deviation else 1.0


def _is_load_rising(mixes: Sequence[PriorityMix]) -> bool:
    """Return whether the others' arrivals have risen, and have not levelled off since."""
    has_risen = _rise_factor(mixes, 1) > 1.0 or _rise_factor(mixes, RAMP_READINGS) > 1.0
    return has_risen and not _has_levelled_off(mixes)


def _has_levelled_off(mixes: Sequence[PriorityMix]) -> bool:
    """Return whether most of a rise came before the last readings, as after a step. A ramp continues within them."""
    rates = [mix.arrived_rps for mix in mixes]
    if len(rates) <= 2 * PLATEAU_READINGS:
        return False
    earlier_rps = fmean(rates[-3 * PLATEAU_READINGS : -2 * PLATEAU_READINGS])
    middle_rps = fmean(rates[-2 * PLATEAU_READINGS : -PLATEAU_READINGS])
    recent_rps = fmean(rates[-PLATEAU_READINGS:])
    return recent_rps - middle_rps < PLATEAU_RISE_SHARE * (middle_rps - earlier_rps)


def _project_utilisation(mixes: Sequence[PriorityMix]) -> float:
    """Return the share of the capacity that the others' latest load needs, taking a job's share as all the rest."""
    latest = mixes[-1]
    earlier = _mean_mix(mixes[:-1] or mixes)
    rise_factor = _rise_factor(mixes, 1)
    # Without a rise, gateways hold back a job that has filled the batches, and the violations are the job's.
    if rise_factor > 1.0 and latest.low_priority_rps <= DISPLACED_SHARE * earlier.low_priority_rps:
        # The job's requests stay in flight after the rise has claimed their place.
        return rise_factor * (1.0 - _capacity_share(earlier))
    return 1.0 - max(_capacity_share(latest), _capacity_share(earlier))


def _judge_spare_capacity(mixes: Sequence[PriorityMix]) -> SpareCapacity:
    """Return what low-priority requests show about the capacity that the others' latest load leaves."""
    latest = mixes[-1]
    latest_share = _capacity_share(latest)
    earlier_share = _capacity_share(_mean_mix(mixes[:-1] or mixes))
    rise_factor = _rise_factor(mixes, 1)
    spare_share = 1.0 - _project_utilisation(mixes)
    if spare_share < -MAX_SHORTFALL_SHARE and earlier_share >= MIN_SERVED_SHARE and latest.low_priority_waiting:
        return SpareCapacity.EXHAUSTED
    min_share = min(DISPLACED_SHARE * earlier_share, SUBSTANTIAL_SHARE) if rise_factor > 1.0 else MIN_SERVED_SHARE
    admits_rise = rise_factor == 1.0 or latest.admitted_rps >= MIN_ADMITTED_SHARE * latest.arrived_rps
    is_proven = spare_share >= SUBSTANTIAL_SHARE and latest_share >= min_share and admits_rise
    return SpareCapacity.PROVEN if is_proven else SpareCapacity.UNKNOWN


def _share(part: float, rest: float) -> float:
    """Return a part's share of the whole, or 0 if both are 0."""
    return part / (part + rest) if part else 0.0
