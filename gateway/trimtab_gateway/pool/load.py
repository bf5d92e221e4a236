"""A server's engine state, summed over its ranks for the metrics and the dashboard. This module is pure."""

from math import inf

from trimtab_gateway.capacity.record import SlotUsage, Source
from trimtab_gateway.engines.reading import EngineReading, combine
from trimtab_gateway.engines.state import NO_READING, EngineState
from trimtab_gateway.pool.server import Server


def load_of(server: Server) -> EngineReading:
    """Return the running and waiting requests, KV cache usage and slots of an LLM server, as routing sees them."""
    if not server.pool.settings.llm:
        return NO_READING
    return combine([load_of_engine(engine.state) for engine in server.engines])


def slots_of(server: Server) -> SlotUsage:
    """Return the slots of any server, with the least certain source among its ranks."""
    ranks = [engine.state.slot_usage for engine in server.engines]
    in_use = sum(rank.in_use for rank in ranks)
    sources = [rank.source for rank in ranks if rank.source is not None]
    if not sources or len(sources) < len(ranks):
        return SlotUsage(None, None, in_use)
    return SlotUsage(sum(rank.slots or 0.0 for rank in ranks), max(sources, key=list(Source).index), in_use)


def load_of_engine(state: EngineState) -> EngineReading:
    """Return one engine's state. Without its slots or a report of its queue, the waiting requests are unknown."""
    slots = state.capacity.batch.count if state.capacity.batch.count < inf else None
    knows_queue = slots is not None or state.reading.waiting is not None or not state.requests
    kv_usage = state.kv_usage()
    return EngineReading(
        running=state.running,
        waiting=state.waiting if knows_queue else None,
        kv_usage=None if kv_usage is None else min(kv_usage, 1.0),
        slots=slots,
    )
