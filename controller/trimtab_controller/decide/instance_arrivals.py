"""Count the requests that have arrived at one instance, from its own metrics."""

from collections.abc import Iterable
from dataclasses import replace
from zlib import crc32

from trimtab_common.policy.schema import Spec
from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import Member
from trimtab_controller.model.capacity_state import ArrivalsState
from trimtab_controller.model.sample import fresh_value

QUEUE_SMOOTHING_SECONDS = 60.0
"""The time constant of a queue's mean length: a usual rate window."""
NO_DATA = -1.0
"""The stored counter of an instance without data. When it reports again, its growth is not counted as one burst."""


def signal_source(spec: Spec, *signals: Signal) -> int:
    """Return a checksum of the policy fields that determine these signals. Values are comparable while it stays."""
    section = spec.signals
    queries = [(signal in section.model_fields_set, getattr(section, signal)) for signal in signals]
    series = (section.prometheus, section.preset, spec.instances.key, sorted(spec.instances.selector.items()))
    return crc32(ascii((queries, series, spec.follows_demand)).encode())


def with_current_source(spec: Spec, state: ArrivalsState, fleet: Iterable[Member]) -> ArrivalsState:
    """Drop the counters that another query has produced, whose difference from the new ones would be a burst."""
    source = signal_source(spec, Signal.ARRIVED, Signal.QUEUE)
    if spec.follows_demand and Signal.ARRIVED in spec.measured_signals:  # it is not read where it would count probes
        without_counter = source ^ 1
        queried = [member.seen.signals for member in fleet if member.seen and Signal.RATE in member.seen.signals]
        if not queried and state.source == without_counter:
            return state
        if any(Signal.ARRIVED not in signals for signals in queried):
            source = without_counter
    return state if state.source == source else replace(state, source=source, counters={})


def instance_arrivals(member: Member, previous: float | None, elapsed_seconds: float) -> tuple[float, float] | None:
    """Return one instance's arrivals since the last tick and its counter to remember, or None without data."""
    if member.seen is None:
        return None
    if previous == NO_DATA:
        previous = None
    counter = fresh_value(member.seen.signal(Signal.ARRIVED))
    if counter is not None:
        if previous is None:  # its requests so far are also missing from the other instances' last scrapes
            return 0.0, counter
        was_reset = counter <= previous / 2.0
        return (counter if was_reset else counter - previous), counter
    if Signal.ARRIVED in member.seen.signals or member.facts.rate is None:
        return None
    # The server has no arrivals counter, so use its completions plus the growth of its queue.
    completed = member.facts.rate * elapsed_seconds
    queued = fresh_value(member.seen.signal(Signal.QUEUE)) or 0.0
    if previous is None:
        return completed, queued
    # Smooth the queue length, so that it lags as much as the completion rate does.
    queued = previous + (queued - previous) * min(1.0, elapsed_seconds / QUEUE_SMOOTHING_SECONDS)
    return completed + queued - previous, queued
