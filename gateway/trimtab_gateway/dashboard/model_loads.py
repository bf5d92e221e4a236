"""What is shown of a server that loads models on demand. This module is pure."""

from typing import Any, NamedTuple

from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.server import Server

MAX_LOADED_MODELS = 12
"""The models that are shown for one server. More make its row taller, and add series."""


class ModelLoads(NamedTuple):
    """A server's loads, and their estimated time."""

    loads: int = 0
    seconds: float = 0.0


def loaded_models(server: Server) -> list[str]:
    """Return the models that a server reports, or else those that it ran last."""
    if server.health.state is HealthState.DOWN:
        return []
    cache = server.model_cache
    names = list(reversed(cache.used_at))[: int(cache.size)] if cache.reported is None else sorted(cache.reported)
    return [name.encode(errors="replace").decode() for name in names[:MAX_LOADED_MODELS]]


def describe_loads(server: Server, recent: ModelLoads, window_seconds: float) -> dict[str, Any] | None:
    """Describe a server's models and recent loads; None unless its service swaps models."""
    if not server.pool.swaps_models:
        return None
    time_share = min(recent.seconds / window_seconds, 1.0) if window_seconds > 0.0 else None
    return {"models": loaded_models(server), "loads": recent.loads, "time_share": time_share}
