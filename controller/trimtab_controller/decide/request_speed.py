"""Estimate the speed of servers other than LLMs, in requests/s. `routing/README.md` gives the reasons."""

from collections.abc import Mapping, Sequence
from math import inf, sqrt
from statistics import median_high, median_low

from trimtab_common.policy.schema import Spec
from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import MIN_REQUESTS_FOR_EVIDENCE, UTILISATIONS, InstanceMetrics, Member
from trimtab_controller.decide.rejections import count_informative_rps, find_unmeasurable
from trimtab_controller.model.state import InstanceState

NOISE_STANDARD_ERRORS = 2.0
"""A change within this many standard errors may be noise. Higher is steadier, but follows a slowdown later."""
AVERAGED_REQUESTS = 300.0
"""The requests over which noise is averaged. They leave an error of about 4 %."""
MAX_AVERAGED_WINDOWS = 5.0
"""Noise is averaged over at most this many rate windows, so that a server with few requests is still followed."""
PARALLEL_SHARE = 0.5
"""The share of a server's apparent slots that are assumed to be real. Higher separates servers that batch sooner, but
makes the weights of servers that queue oscillate.
"""
MIN_PRESSURE_UTILISATION = 0.2
"""A CPU or GPU usage below this limits no server, and may be that of a sidecar."""
MAX_SPEED_MEDIAN_FACTOR = 10.0
"""A speed above this multiple of the fleet's median is capped, because the exporter is probably wrong."""
LATE_SAMPLE_WINDOW_SHARE = 0.3
"""A sample older than this share of the rate window is not used, as its series may be ending."""


def learn_request_speeds(fleet: tuple[Member, ...], spec: Spec, now: float, *, trusted: bool) -> tuple[Member, ...]:
    """Return the members with their speeds updated from this tick's metrics.

    Args:
        trusted: whether Prometheus has answered completely. Partial sums are too low, so nothing is learned from them.
    """
    measured = _measure_speeds(fleet, spec.signals.window, now) if trusted else {}
    latest = [speed for member in fleet if (speed := measured.get(member.name) or member.memory.capacity)] or [0.0]
    typical_speed = median_high(latest)  # of two unequal servers, the faster is more likely the healthy one
    max_speed = MAX_SPEED_MEDIAN_FACTOR * typical_speed
    informative_rps = count_informative_rps(fleet)
    members = []
    for member in fleet:
        memory = member.memory
        speed = memory.capacity
        if member.name in measured:
            capped = min(measured[member.name], max_speed)
            speed = _update_speed(member, capped, informative_rps[member.name], typical_speed, spec)
        known = member.facts.signals_seen or memory.known
        memory = InstanceState(memory.uid, speed, memory.endpoint, memory.routable, memory.serving_since, known)
        members.append(Member(member.name, member.seen, memory, member.facts))
    return tuple(members)


def _update_speed(member: Member, measured: float, rps: float, typical_speed: float, spec: Spec) -> float:
    """Move a server's speed to within the noise of a measurement at once, and average what remains."""
    window = spec.signals.window
    requests = max(window * rps or member.facts.in_flight or 0.0, 1.0)
    before = typical_speed if member.memory.capacity is None else member.memory.capacity
    noise = NOISE_STANDARD_ERRORS * max(before, measured) / sqrt(requests)
    if member.memory.capacity is None and abs(before - measured) > noise:
        return measured
    averaged_seconds = window * min(max(AVERAGED_REQUESTS / requests, 1.0), MAX_AVERAGED_WINDOWS)
    gain = min(spec.interval, window) / averaged_seconds
    return measured + (1.0 - gain) * min(max(before - measured, -noise), noise)


def _measure_speeds(fleet: Sequence[Member], window: float, now: float) -> dict[str, float]:
    """Return this tick's speed of each server that can be measured.

    It is the successful rate / (busy share + error ratio), as in gRPC's weighted round robin (proposal A58). A 4xx
    is no success, whoever has caused it.
    """
    unmeasurable = find_unmeasurable(fleet)
    busy_shares = estimate_busy_shares(fleet, window)
    needs_errors = 2 * sum(member.facts.errors is not None for member in fleet) > len(fleet)
    speeds = {}
    for member in fleet:
        metrics = member.facts
        lacks_errors = needs_errors and metrics.errors is None
        if member.memory.capacity is None and (lacks_errors or _started_within(member, now, window)):
            continue
        if _is_stalled(member):
            speeds[member.name] = min(member.memory.capacity or inf, 1.0 / window)
        elif member.name in busy_shares and member.name not in unmeasurable and _has_complete_samples(metrics, window):
            speeds[member.name] = metrics.accepted_rps / (busy_shares[member.name] + metrics.fault_ratio)
    return speeds


def estimate_busy_shares(fleet: Sequence[Member], window: float) -> Mapping[str, float]:
    """Return how busy each server with requests is, from its requests in flight, and its CPU and GPU usage."""
    if all(member.facts.signals_seen.isdisjoint((Signal.LATENCY, Signal.IN_FLIGHT)) for member in fleet):
        return {member.name: member.facts.utilisation for member in fleet if member.facts.utilisation}
    by_requests = _busy_shares_by_requests(fleet, window)
    shares = dict(by_requests)
    for signal in UTILISATIONS:
        usages = {m.name: usage for m in fleet if m.name in shares and m.seen and (usage := m.seen.fresh_value(signal))}
        usual = max(median_low(usages.values() or [0.0]), MIN_PRESSURE_UTILISATION)
        for name, usage in usages.items():
            # Threads that spin and GPUs that batch look busy at any load, so only an excess over the peers counts.
            pressure = usage / max(usual, by_requests[name])
            shares[name] = max(shares[name], pressure * by_requests[name])
    return shares


def _busy_shares_by_requests(fleet: Sequence[Member], window: float) -> dict[str, float]:
    """Return n / (n + slots) for a mean of n requests. With one slot, that is the utilisation of an M/M/1 queue."""
    loads = [
        (member.name, rps, in_flight)
        for member in fleet
        if Signal.LATENCY not in member.facts.gaps  # a change of source would look like a change of speed
        if (rps := member.facts.rate) and (in_flight := rps * (member.facts.latency or 0.0) or member.facts.in_flight)
    ]
    # By Little's law, the usual rate at the lowest latency is a number of requests that may all run in parallel.
    usual_rps = median_high([rps for _, rps, _ in loads] or [0.0])
    lowest_latency = min((in_flight / rps for _, rps, in_flight in loads), default=0.0)
    slots = max(1.0, PARALLEL_SHARE * usual_rps * lowest_latency)
    informative_rps = count_informative_rps(fleet)
    shares = {}
    for name, _, in_flight in loads:
        # A request does not wait for itself, which matters in a window with few of them.
        others_share = 1.0 - 1.0 / max(informative_rps[name] * window, 1.0)
        shares[name] = in_flight / (others_share * in_flight + slots)
    return {name: share for name, share in shares.items() if share > 0.0}  # a faulty exporter's values may underflow


def _is_stalled(member: Member) -> bool:
    """Return whether a server that has worked finished no request in a whole window, although it has several."""
    in_flight = member.facts.in_flight or 0.0
    return member.facts.rate == 0.0 and in_flight >= MIN_REQUESTS_FOR_EVIDENCE and bool(member.memory.capacity)


def _has_complete_samples(metrics: InstanceMetrics, window: float) -> bool:
    """Return whether a server has finished requests, with no gap in its errors and no partial rate window."""
    is_late = metrics.age is not None and metrics.age > LATE_SAMPLE_WINDOW_SHARE * window
    return bool(metrics.rate) and not is_late and Signal.ERRORS not in metrics.gaps


def _started_within(member: Member, now: float, seconds: float) -> bool:
    """Return whether a server began to serve less than `seconds` ago."""
    stamps = (member.memory.serving_since, None if member.seen is None else member.seen.ready_at)
    return any(stamp is not None and abs(now - stamp) < seconds for stamp in stamps)  # clocks differ
