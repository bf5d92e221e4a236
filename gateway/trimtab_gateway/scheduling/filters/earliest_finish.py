"""Sends a request to a server that is not an LLM where it will finish first, by the servers' work and speeds."""

from collections.abc import Sequence

from trimtab_gateway.engines.request_sizes import EQUAL_WORK, SizeModel
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context

BLOCKING_WEIGHT = 4.0
"""How much a large request's time counts again, for the later ones that it blocks. More overloads the fast servers."""


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep the server with the earliest finish. Equals go in turn, after those without repeated recent failures."""
    pool = context.pools[0]
    if len(engines) == 1 or len(context.pools) > 1 or pool.settings.llm:
        return engines
    uses_peer_load = context.uses_peer_load(pool)
    slowdowns_by_weight = pool.slowdowns(context.now)
    size_model = _size_model_for_waits(engines)
    own_work = size_model.work(context.request.content_length)
    own_work += BLOCKING_WEIGHT * max(own_work - 1.0, 0.0)
    finishes = {}
    for engine in engines:
        state = engine.state
        slowdown = own_slowdown = state.predictions.slowdown
        work = engine.stats.fleet_requests() if uses_peer_load else engine.stats.in_flight
        work += state.tasks.count + state.capacity.claims.pending
        if size_model.exponent:  # tasks and other gateways' requests count as usual ones
            work += state.predictions.extra_work
        # A low weight, as for a pod that is warming up, counts only once the server has a request.
        if slowdowns_by_weight:
            slowdown = max(own_slowdown, slowdowns_by_weight.get(engine.endpoint, 0.0))
        finishes[engine] = (work * slowdown + own_work * own_slowdown, engine.is_failing, engine.turn)
    earliest = min(finishes.values())
    return [engine for engine in engines if finishes[engine] == earliest]


def _size_model_for_waits(engines: Sequence[Engine]) -> SizeModel:
    """Return how sizes count. On servers that run several requests at once, a large one takes one slot like any."""
    size_model = engines[0].state.predictions.size_model
    if size_model.exponent and any(engine.state.predictions.allows_overtaking for engine in engines):
        return EQUAL_WORK
    return size_model
