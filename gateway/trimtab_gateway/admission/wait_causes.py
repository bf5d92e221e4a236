"""Names what holds the requests that a round has left waiting. This module does no I/O, and decides nothing."""

from collections.abc import Iterable, Mapping
from operator import attrgetter

from trimtab_gateway.admission.waiter import Gate, Need, Waiter
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.request.reasons import WaitedFor

_TIER = attrgetter("tier")
"""Zero for a server in rotation. The free slots of any other are no alternative."""
_CAUSE_BY_GATE = {
    Gate.PREFILL_TIME: WaitedFor.PREFILL,
    Gate.BATCH_SLOTS: WaitedFor.SLOT,
    Gate.INFERRED_SLOTS: WaitedFor.SLOT,
    Gate.KV_CACHE: WaitedFor.KV_CACHE,
    Gate.WORKING_SET: WaitedFor.KV_CACHE,
    Gate.LOADED_MODEL: WaitedFor.LOADED_MODEL,
}


def record_causes(
    waiters: Iterable[Waiter],
    claimed: Mapping[Waiter, Engine],
    now: float,
    *,
    slots: float,
    has_own_limit: bool,
    has_foreground: bool,
) -> None:
    """Note the cause for each of a round's requests that still waits.

    Args:
        claimed: the engine on which each prediction has asked for one of the `slots`.
        has_own_limit: whether there is a concurrency limit other than the sum of the servers' slots.
    """
    limit = WaitedFor.CONCURRENCY_LIMIT if has_own_limit else WaitedFor.SLOT
    # If a free slot was denied, the limit also holds the predictions behind that one.
    is_at_limit = any(not w.is_decided and engine.state.capacity.claims.held < slots for w, engine in claimed.items())
    for waiter in waiters:
        if waiter.is_decided:
            continue
        room = waiter.room
        if room.gate is None or (is_at_limit and waiter.need is Need.SLOT):
            cause = limit
        elif room.waits_for_prefill:
            cause = WaitedFor.PREFILL
        elif room.engines and waiter not in claimed and not all(map(_TIER, room.engines)):
            cause = WaitedFor.OWN_SERVER
        elif room.is_flooding or (waiter.traffic.yields and has_foreground and not waiter.is_prediction):
            cause = WaitedFor.SPARE_CAPACITY
        else:
            cause = _CAUSE_BY_GATE[room.gate]
        if cause is not waiter.request.reasons.waiting_for:
            waiter.request.reasons.record_wait(cause, now)
