"""Compare the speed of LLM servers by their inter-token latency (ITL), whatever requests they happen to serve.

End-to-end latency reflects the length of the responses. The mean and the upper quantiles of ITL reflect the prompts,
because a prefill stalls every running request. So two comparisons are made, which a healthy server both passes:

- The lower quartile of ITL, which is the duration of a step without a prefill.
- The mean ITL, if the server prefills no more than its peer. That reveals intermittent stalls, such as CPU throttling.
"""

from collections.abc import Mapping
from dataclasses import replace
from math import inf
from typing import NamedTuple

from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import MIN_REQUESTS_FOR_EVIDENCE, Member
from trimtab_controller.model.snapshot import Instance

CAPACITY_SMOOTHING = 0.3
"""The weight of a new measurement in the speed. Higher follows changes sooner, but is noisier."""
TOLERATED_SLOWDOWN = 1.5
"""Up to this slowdown a server keeps its full weight. Context lengths alone make equal servers differ that much."""
QUARTILE_MARGIN = 1.8
"""How far a step's duration can exceed the interpolated quartile, in a histogram bucket such as 10 to 25 ms."""
SMALLEST_BUCKET_SECONDS = 0.01
"""The first bucket of vLLM's ITL histogram, within which a quantile says nothing."""
DOUBLING_BATCH_SIZE = 16.0
"""The batch size at which a step is assumed to take twice as long as on an idle server. Lower excuses more slowness."""
SIMILAR_PREFILL_FACTOR = 1.25
"""Mean ITLs are compared if the server prefills at most this multiple of its peer, per second and per output token."""
MIN_TOKENS_FOR_EVIDENCE = 30.0
"""The output tokens within a rate window that are needed to measure a server's speed."""
MIN_SPEED = 0.01
"""The relative speed of a server that hangs. It is positive, so that the server counts as measured."""
_COMPARED_SIGNALS = (Signal.TOKENS, Signal.ITL_MEAN, Signal.ITL_QUARTILE)


class _TokenTimes(NamedTuple):
    """One server's token metrics, in seconds and tokens/s; None where it has no fresh value."""

    mean: float | None
    quartile: float | None
    output_rate: float | None
    prefill_rate: float | None

    @property
    def batch_size(self) -> float:
        """Return the mean number of requests that generate tokens, by Little's law; 0 if it is unknown."""
        return (self.output_rate or 0.0) * (self.mean or 0.0)

    @property
    def shortest_step(self) -> float:
        """Return a low estimate of the duration of a step without a prefill."""
        return min(self.mean or inf, self.quartile or inf)

    @property
    def longest_step(self) -> float:
        """Return a high estimate of the duration of a step without a prefill."""
        return min(self.mean or inf, max(QUARTILE_MARGIN * (self.quartile or inf), SMALLEST_BUCKET_SECONDS))


def measure_slowdowns(fleet: tuple[Member, ...], window: float) -> dict[str, float]:
    """Return by which factor each server's tokens are slower than the median server's at the same batch size.

    The result is a low estimate. Servers with too few tokens within `window` seconds are left out.
    """
    servers = {member.name: member.seen for member in fleet if member.seen is not None and member.routable}
    # Servers are comparable only if they report the same signals, so one with a gap is left out.
    reported = {name: {s for s in _COMPARED_SIGNALS if server.fresh_value(s)} for name, server in servers.items()}
    required = set[Signal]().union(*reported.values())
    comparable = (name for name, signals in reported.items() if signals == required)
    measured = {name: times for name in comparable if (times := _token_times(servers[name], window))}
    if not measured:
        return {}
    by_speed = sorted(measured.values(), key=lambda times: times.longest_step)
    peer = by_speed[(len(by_speed) - 1) // 2]
    return {name: _slowdown(times, peer) for name, times in measured.items()}


def learn_speeds(fleet: tuple[Member, ...], slowdowns: Mapping[str, float], *, trusted: bool) -> tuple[Member, ...]:
    """Return the members with their capacity updated, as a share of a healthy server's.

    Args:
        trusted: whether Prometheus has answered completely. Nothing is learned otherwise.
    """
    members = []
    for member in fleet:
        capacity = member.memory.capacity
        speed = _measure_speed(member, slowdowns.get(member.name)) if trusted else None
        if speed is not None:
            # Until a policy got the preset of an LLM, this was in requests/s.
            before = 1.0 if capacity is None else min(capacity, 1.0)
            capacity = before + CAPACITY_SMOOTHING * (speed - before)
        memory = replace(member.memory, capacity=capacity, known=member.facts.signals_seen or member.memory.known)
        members.append(member._replace(memory=memory))
    return tuple(members)


def _measure_speed(member: Member, slowdown: float | None) -> float | None:
    """Return a server's speed from 0 to 1, reduced for errors; None if this tick tells nothing about it."""
    metrics = member.facts
    if member.seen is None or Signal.ERRORS in metrics.gaps:
        return None
    if slowdown is None and _hangs(member):
        return MIN_SPEED
    if slowdown is None and (not metrics.rate or metrics.gaps) and not metrics.is_rejecting:
        return None
    errors = metrics.fault_ratio
    speed = _speed_factor(slowdown or 1.0) * (1.0 - errors) / (1.0 + errors)
    if slowdown is None and member.seen.fresh_value(Signal.TOKENS):
        # Too few tokens do not show a recovery: a slow server has few because of its low weight.
        speed = min(speed, member.memory.capacity or 1.0)
    return max(speed, MIN_SPEED)


def _hangs(member: Member) -> bool:
    """Return whether a server has requests in flight, but no recent completions or generated tokens."""
    metrics = member.facts
    if member.seen is None or metrics.rate != 0.0 or (metrics.in_flight or 0.0) < MIN_REQUESTS_FOR_EVIDENCE:
        return False
    output_rate = member.seen.fresh_value(Signal.TOKENS)
    if output_rate is None:
        return member.memory.capacity is not None  # a new server may be working on its first responses
    return output_rate == 0.0


def _speed_factor(slowdown: float) -> float:
    """Return 1 for a tolerated slowdown and 1 / slowdown for a large one, with a continuous transition."""
    if slowdown <= TOLERATED_SLOWDOWN:
        return 1.0
    return max(1.0 / slowdown, (TOLERATED_SLOWDOWN / slowdown) ** 2)


def _token_times(server: Instance, window: float) -> _TokenTimes | None:
    """Return a server's token metrics, or None if it has no ITL or too few tokens."""
    value = server.fresh_value
    output_rate = value(Signal.TOKENS)
    if output_rate is not None and output_rate * window < MIN_TOKENS_FOR_EVIDENCE:
        return None
    mean = value(Signal.ITL_MEAN)
    quartile = value(Signal.ITL_QUARTILE)
    if not mean and not quartile:
        mean = value(Signal.ITL)  # a custom query with a fixed quantile
    return _TokenTimes(mean, quartile, output_rate, value(Signal.PREFILL_TOKENS)) if mean or quartile else None


def _slowdown(server: _TokenTimes, peer: _TokenTimes) -> float:
    """Return by which factor a server is slower than a peer, beyond what a larger batch explains."""
    ratio = server.shortest_step / peer.longest_step
    if server.mean and peer.mean and _prefills_no_more(server, peer):
        ratio = max(ratio, server.mean / peer.mean)
    batch_factor = (DOUBLING_BATCH_SIZE + server.batch_size) / (DOUBLING_BATCH_SIZE + peer.batch_size)
    return ratio / max(batch_factor, 1.0)


def _prefills_no_more(server: _TokenTimes, peer: _TokenTimes) -> bool:
    """Return whether prefills are known to delay a server's tokens no more than its peer's."""
    if server.prefill_rate is None or peer.prefill_rate is None or not server.output_rate or not peer.output_rate:
        return False
    output_share = min(server.output_rate / peer.output_rate, 1.0)
    return server.prefill_rate <= SIMILAR_PREFILL_FACTOR * peer.prefill_rate * output_share
