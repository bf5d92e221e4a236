"""Keeps batch jobs and bursts from slowing an engine's steps beyond the ITL target. This module does no I/O.

A compute-bound engine has a slot for every request, but each one lengthens its steps, and a running response cannot be
interrupted. So the limit must be known before it is reached. An engine's token throughput does not fall as its batch
grows, and by Little's law, that throughput times the ITL target is a batch size that meets the target.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import inf
from statistics import median_low
from weakref import WeakKeyDictionary

from trimtab_gateway.admission.gates.batch_slots import INITIAL_REQUESTS
from trimtab_gateway.admission.interference import FORGET_SECONDS
from trimtab_gateway.admission.timing import DecayingRatio
from trimtab_gateway.pool.pool import Engine

ITL_SHARE = 0.7
"""The part of the ITL target at which a batch is full. The rest is for the other requests, which stay in flight for
longer as the steps get slower. With less, a busy tenant waits although the engines have room.
"""
THROUGHPUT_SECONDS = 15.0
"""The time constant of the throughput. With less, one fast sample overfills a batch. With more, a burst waits."""
BURST_REQUESTS = 32
"""The open requests for each engine that a tenant may have before they are known to fit. A quiet engine has shown
little throughput, so fewer delay a tenant whose load starts abruptly. More overfill the batch of a slow engine.
"""


class DecodeCapacity:
    """The batch sizes at which a service's engines are known to meet the ITL target. Times are monotonic."""

    def __init__(self) -> None:
        self._batch_sizes: WeakKeyDictionary[Engine, DecayingRatio] = WeakKeyDictionary()
        self._measured_at = -inf

    def record(self, engine: Engine, batch_size: float, seconds: float, target_seconds: float, now: float) -> None:
        """Learn from tokens that took `seconds` in a batch of at least this size, and were allowed `target_seconds`."""
        at_target = self._batch_sizes.setdefault(engine, DecayingRatio(THROUGHPUT_SECONDS))
        weight = batch_size  # or the small batches before a rise in load would keep the limit low
        at_target.add(weight * batch_size * target_seconds, weight * seconds, now)
        self._measured_at = now

    def keep(self, engines: Sequence[Engine], claimed: Mapping[str, int], now: float) -> Sequence[Engine]:
        """Drop the engines that are at their limit, with the requests that are about to be sent to them."""
        limits = self._limits(engines, now)
        return [each for each in engines if each.stats.fleet_requests() + claimed.get(each.name, 0) < limits[each]]

    def is_burst(self, engines: Sequence[Engine], open_requests: int, now: float) -> bool:
        """Return whether a tenant's requests at all gateways are more than the engines are known to decode in time."""
        if open_requests <= BURST_REQUESTS * len(engines):
            return False
        return open_requests > sum(self._limits(engines, now).values())

    def _limits(self, engines: Sequence[Engine], now: float) -> dict[Engine, float]:
        """Return each engine's largest batch; infinity if no recent response could be timed on any."""
        if now - self._measured_at > FORGET_SECONDS:
            return dict.fromkeys(engines, inf)
        measured = {
            engine: max(ITL_SHARE * at_target.value, INITIAL_REQUESTS)
            for engine, at_target in self._batch_sizes.items()
        }
        typical = median_low(measured.values() or [inf])
        return {engine: measured.get(engine, typical) for engine in engines}
