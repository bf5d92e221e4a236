"""Keeps requests away from servers that are stalled, ejected, terminating, down or asleep, while there are others."""

from __future__ import annotations

import re
from collections.abc import Sequence
from operator import attrgetter

from trimtab_gateway.pool.pool import Engine, Tier
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.context import Context

_TIER = attrgetter("tier")
_MODEL_ROUTES = re.compile(
    r"/(completions|batch|embeddings|embed|pooling|classify|score|rerank|generate|invocations|transcriptions|translations)$"
)
"""vLLM's routes that run the model. Any other may be needed to update or wake a sleeping server."""


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep the servers of the best tier, or none if they sleep and the request needs the model."""
    if not any(map(_TIER, engines)):
        return engines
    best_tier = min(map(_TIER, engines))
    if best_tier is Tier.ASLEEP and _runs_model(context.request):
        return ()
    return [engine for engine in engines if engine.tier == best_tier]


def _runs_model(request: Request) -> bool:
    """Return whether a request would hang on a sleeping server."""
    return request.calls_generation_api or (request.method == "POST" and bool(_MODEL_ROUTES.search(request.path)))
