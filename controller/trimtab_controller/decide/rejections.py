"""Tell the 4xx responses that a server causes, as with a stale key or a missing model, from those of bad input.

A healthy server's 4xx have two sources. Bad input follows the weights, and is the same *share* on every server. Strays
come from callers that ignore the weights, such as a monitor with a stale key, and are the same *number* on every
server. Only an excess over both is a server's fault.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import fsum, isclose, sqrt
from statistics import median_low

from trimtab_controller.decide.instances import MIN_REQUESTS_FOR_EVIDENCE, InstanceMetrics, Member
from trimtab_controller.decide.outliers import MIN_FAILING_ERROR_RATIO, PEER_ERROR_FACTOR
from trimtab_controller.model.state import RoutingState

MIN_EXCESS_RATIO = 0.25
"""The lowest excess that counts against a server. Less can come from one bad caller."""
MIN_STANDARD_ERRORS = 4.0
"""How far an excess must be beyond chance. Lower needs fewer requests, but ejects healthy servers for bad input."""
MAX_WORKING_RATIO = 0.5
"""A server that rejects more is no baseline for the others, so that a broken majority is recognised too."""
MAX_MEASURABLE_RATIO = 0.75
"""With more bad input, a server keeps its last speed. Higher lets a burst of it skew the weights."""
STRAY_STANDARD_ERRORS = 3.0
"""How far a server's number of 4xx may exceed its peers' by chance. Higher ejects a broken server again later."""
LOW_WEIGHT_EXPONENT = 2
"""Clients that take the better of two draws send a server with a low weight far less than that weight. At half of an
equal share, this expects at least a quarter of it. Lower mistakes strays for routed requests, and higher the reverse.
"""


def with_excess_rejections(
    fleet: tuple[Member, ...], routing: RoutingState, window: float, now: float
) -> tuple[Member, ...]:
    """Return the members, with `excess_rejections` set on those that reject clearly more than their working peers."""
    if all((member.facts.rejections or 0.0) < MIN_EXCESS_RATIO for member in fleet):
        return fleet
    peers = [member.facts for member in fleet if _is_working(member)]
    fleet = _with_strays(fleet, _window_weights(fleet, routing, window, now), window)
    if not peers:
        return fleet
    usual_ratio = median_low(peer.rejections or 0.0 for peer in peers)
    peer_responses = window * fsum(peer.response_rps for peer in peers if (peer.rejections or 0.0) <= usual_ratio)
    members = []
    for member in fleet:
        excess = _clear_excess(member.facts, window, usual_ratio, peer_responses)
        members.append(member._replace(facts=replace(member.facts, excess_rejections=excess)) if excess else member)
    return tuple(members)


def find_unmeasurable(fleet: Sequence[Member]) -> set[str]:
    """Return the servers whose 4xx hide their speed: those with only strays, and those flooded by bad input."""
    idle = {member.name for member in fleet if _has_only_strays(member.facts)}
    flooded = {member.name for member in fleet if _routed_ratio(member.facts) > MAX_MEASURABLE_RATIO}
    return idle if flooded and any(map(_is_working, fleet)) else idle | flooded


def count_informative_rps(fleet: Sequence[Member]) -> dict[str, float]:
    """Return each server's requests/s without the 4xx that its peers have too, which say nothing about its speed."""
    usual_rps = _usual_rejected_rps(fleet)
    rates = {}
    for member in fleet:
        metrics = member.facts
        usual_share = min(usual_rps / metrics.response_rps, metrics.rejections) if metrics.rejections else 0.0
        rates[member.name] = (metrics.rate or 0.0) * (1.0 - usual_share)
    return rates


def _usual_rejected_rps(fleet: Sequence[Member]) -> float:
    """Return the 4xx/s of the median working server, or of the median server if none works."""
    if not any(member.facts.rejections for member in fleet):
        return 0.0
    peers = [member for member in fleet if _is_working(member)] or fleet
    return median_low(_rejected_rps(peer.facts) for peer in peers)


def _window_weights(fleet: Sequence[Member], routing: RoutingState, window: float, now: float) -> dict[str, float]:
    """Estimate each server's mean weight in the rate window. It had none before it started, or while it was ejected."""
    if not routing.weights:
        return {member.name: 1.0 / len(fleet) for member in fleet}
    weights = {}
    for member in fleet:
        record = routing.records.get(member.name)
        starts = (member.memory.serving_since, None if record is None else record.until)
        ranked_seconds = min([window, *(max(now - start, 0.0) for start in starts if start is not None)])
        weights[member.name] = routing.weights.get(member.name, 0.0) * ranked_seconds / window
    return weights


def _with_strays(fleet: Sequence[Member], weights: Mapping[str, float], window: float) -> tuple[Member, ...]:
    """Return the members, with `stray_rps` set to the 4xx among the responses that their weights do not explain."""
    # Strays reach the peers too, so they do not excuse a server that has clearly more 4xx than a peer.
    usual_count = window * _usual_rejected_rps(fleet)
    max_usual_rps = (usual_count + STRAY_STANDARD_ERRORS * sqrt(2.0 * usual_count)) / window
    response_rps = fsum(member.facts.response_rps for member in fleet)
    accepted_count = window * fsum(member.facts.accepted_rps for member in fleet)
    members = []
    for member in fleet:
        metrics = member.facts
        weight = weights[member.name]
        least_share = weight * min(weight * len(fleet), 1.0) ** LOW_WEIGHT_EXPONENT
        was_passed_over = least_share * accepted_count < 1.0 and isclose(metrics.rejections or 0.0, 1.0)
        routed_rps = 0.0 if was_passed_over else least_share * response_rps
        stray_rps = min(metrics.response_rps - routed_rps, _rejected_rps(metrics))
        has_strays = stray_rps > 0.0 and _rejected_rps(metrics) <= max_usual_rps
        members.append(member._replace(facts=replace(metrics, stray_rps=stray_rps)) if has_strays else member)
    return tuple(members)


def _rejected_rps(metrics: InstanceMetrics) -> float:
    return (metrics.rejections or 0.0) * metrics.response_rps


def _routed_ratio(metrics: InstanceMetrics) -> float:
    """Return a server's share of 4xx without its strays."""
    if not metrics.rejections or _has_only_strays(metrics):
        return 0.0
    return (_rejected_rps(metrics) - metrics.stray_rps) / (metrics.response_rps - metrics.stray_rps)


def _has_only_strays(metrics: InstanceMetrics) -> bool:
    return metrics.stray_rps > 0.0 and isclose(metrics.stray_rps, metrics.response_rps)


def _is_working(member: Member) -> bool:
    """Return whether a server's 4xx show how much input is bad. One that fails may not even read the input."""
    ratio = member.facts.rejections
    is_failing = (member.facts.errors or 0.0) > MIN_FAILING_ERROR_RATIO
    return member.routable and not is_failing and ratio is not None and ratio <= MAX_WORKING_RATIO


def _clear_excess(metrics: InstanceMetrics, window: float, usual_ratio: float, peer_responses: float) -> float:
    """Return a server's share of 4xx beyond the usual one, or 0 if bad input and chance can explain it."""
    ratio = _routed_ratio(metrics)
    excess = ratio - usual_ratio
    responses = window * (metrics.response_rps - metrics.stray_rps)
    # Servers are scraped at different times, so a burst of bad input shows on some of them first.
    is_large = excess >= MIN_EXCESS_RATIO and ratio >= PEER_ERROR_FACTOR * usual_ratio
    if not is_large or min(ratio * responses, peer_responses) < MIN_REQUESTS_FOR_EVIDENCE:
        return 0.0
    # A two-proportion z-test.
    pooled_ratio = (ratio * responses + usual_ratio * peer_responses) / (responses + peer_responses)
    standard_error = sqrt(pooled_ratio * (1.0 - pooled_ratio) * (1.0 / responses + 1.0 / peer_responses))
    return excess if excess > MIN_STANDARD_ERRORS * standard_error else 0.0
