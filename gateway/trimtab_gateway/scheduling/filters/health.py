"""Keeps requests away from servers that are failing, ejected, starting, down or asleep, while there are others."""

from collections.abc import Sequence
from operator import attrgetter

from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine, Tier
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.context import Context

_TIER = attrgetter("tier")


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep the servers of the best tier, or none if they sleep and the request needs the model."""
    if context.with_room is not None and context.pools[0].health.has_had_trials:
        engines = [engine for engine in engines if engine.tier or not engine.has_claimed_trial] or engines
    if not any(map(_TIER, engines)):
        return engines
    best_tier = min(map(_TIER, engines))
    if best_tier is Tier.ASLEEP and _runs_model(context.request, context.pools[0]):
        return ()
    if best_tier is Tier.DOWN and not context.request.traffic.has_caller:  # a loading server would fail it for good
        engines = [engine for engine in engines if not (engine.server.profile.ready or engine.server.awaits_inspection)]
    return [engine for engine in engines if engine.tier == best_tier]


def _runs_model(request: Request, pool: Pool) -> bool:
    """Return whether a request would hang on a sleeping server. An unlisted route may be needed to wake it."""
    classification = pool.routes.classify(request)
    is_listed = classification.route.is_listed or request.path.endswith("/invocations")
    return request.calls_generation_api or (classification.is_inference and is_listed)
