"""Keeps a request out of an engine's queue while another engine could start it sooner.

Moving costs the prefill of what the full engine has cached, but a prefix that is asked for again repays that. As in the
ski rental problem, the choice is random: a request moves with the probability (wait / cost)². So a long conversation
nearly always waits for its engine, and a system prompt soon spreads.
"""

from collections.abc import Sequence
from math import sqrt

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context, detour_limit, wait_seconds
from trimtab_gateway.scheduling.filters.kv_cache import FULL_USAGE

MAX_COPY_SHARE = 0.1
"""The part of a KV cache that a copy may take. A larger one evicts paused sessions, which the usage does not show."""


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the engines with a longer wait than another, unless their cached prefix is worth it."""
    if not any(engine.state.batches_ahead for engine in engines):
        return engines
    waits = wait_seconds(engines)
    uncached = {engine: context.uncached_bytes(engine) for engine in engines}
    most_bytes = detour_limit(min(uncached.values()))
    alternatives = [e for e in engines if not e.is_failing and (uncached[e] <= most_bytes or _has_room(e, uncached[e]))]
    if not alternatives:
        return engines
    soonest = min(alternatives, key=lambda engine: (waits[engine], uncached[engine], engine.state.requests))
    # A prefill delays this request and those on its engine, and evicts the prefix of one more.
    seconds_per_byte = soonest.prefill_seconds(1, context.now) * (soonest.state.requests + 2.0)
    patience = sqrt(context.random.random())

    def is_worth_waiting(engine: Engine) -> bool:
        saved_bytes = max(uncached[soonest] - uncached[engine], 0)
        return waits[engine] - waits[soonest] <= patience * saved_bytes * seconds_per_byte

    return list(filter(is_worth_waiting, engines))


def _has_room(engine: Engine, uncached_bytes: int) -> bool:
    """Return whether an engine can take a copy of a prefix. Between full engines, copies only evict other prefixes."""
    state = engine.state
    usage = state.kv_usage(uncached_bytes) or 0.0
    return not state.batches_ahead and usage <= min(FULL_USAGE, (state.kv_usage() or 0.0) + MAX_COPY_SHARE)
