"""Keeps a request out of an engine's queue while another engine could start it sooner.

Moving costs the prefill of what the full engine has cached, but a prefix that is asked for again repays that. As in the
ski rental problem, a request moves with the probability of its wait divided by that cost. So a long conversation
usually waits for its engine, and a system prompt spreads once the waits for it add up to its prefill.
"""

from __future__ import annotations

from collections.abc import Sequence

from trimtab_gateway.pool.pool import Engine
from trimtab_gateway.scheduling.context import Context, wait_seconds


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the engines with a longer wait than another, unless their cached prefix is worth it."""
    if not any(engine.state.batches_ahead for engine in engines):
        return engines
    waits = wait_seconds(engines)
    working = [engine for engine in engines if not engine.is_failing] or engines
    soonest = min(working, key=lambda engine: (waits[engine], -context.cached_bytes(engine), engine.state.requests))
    # A prefill delays every request on its engine.
    seconds_per_byte = soonest.prefill_seconds(1, context.now) * (soonest.state.requests + 1.0)
    patience = context.random.random()

    def is_worth_waiting(engine: Engine) -> bool:
        saved_bytes = max(context.cached_bytes(engine) - context.cached_bytes(soonest), 0)
        return waits[engine] - waits[soonest] <= patience * saved_bytes * seconds_per_byte

    return list(filter(is_worth_waiting, engines))
