"""Prefers the servers that have the request's model in memory, while a wait for them is shorter than a load."""

from collections.abc import Sequence
from math import inf

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context

MAX_MISSED_TURNS = 4
"""How often a server is passed over while loads are not known to take time. Fewer cause more loads meanwhile."""


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep the engines that have the model, or else those on which loading it costs least."""
    pool = context.pools[0]
    if not pool.may_swap_models or not (model := pool.model_of(context.request)):
        return engines
    holders = [engine for engine in engines if engine.has_loaded(model)]
    if not pool.swaps_models:  # only a tie goes to the model, which shows whether that is faster
        fewest = min(engine.state.requests for engine in engines)
        tied = [engine for engine in engines if engine.state.requests <= fewest]
        oldest_turn = min(engine.turn + MAX_MISSED_TURNS * engine.stats.inverse_weight for engine in tied)
        return [engine for engine in tied if engine in holders and engine.turn <= oldest_turn] or engines
    costs = {engine: load_cost_seconds(engine, context.now) for engine in engines if engine not in holders}
    lowest_cost = min(costs.values(), default=inf)
    if sooner := [engine for engine in holders if engine.wait_seconds(context.now) <= lowest_cost]:
        return sooner
    cheapest = [engine for engine, cost in costs.items() if cost == lowest_cost]
    losses = {engine: _lost_demand(engine, pool.engines) for engine in cheapest}
    least_loss = min(losses.values(), default=0.0)
    return [engine for engine in cheapest if losses[engine] == least_loss] or engines


def load_cost_seconds(engine: Engine, now: float) -> float:
    """Return the cost of loading another model on an engine. A load into free memory pays off for later requests."""
    cache = engine.server.model_cache
    has_free_memory = not cache.held or len(cache.held) < cache.size < inf
    return engine.wait_seconds(now) + (0.0 if has_free_memory else engine.pool.load_time.expected_seconds)


def _lost_demand(engine: Engine, engines: Sequence[Engine]) -> float:
    """Return the recent requests for each copy of the model that a load would evict."""
    victim = engine.server.model_cache.victim
    if victim is None:
        return 0.0
    copies = max(sum(other.has_loaded(victim) for other in engines), 1)
    return engine.pool.load_time.recent_models.count(victim) / copies
