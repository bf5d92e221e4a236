"""What gateways tell each other about the models that they have last sent to each server. This module is pure."""

from collections.abc import Iterable

from trimtab_gateway.pool.pool import Pool

MAX_AGE_SECONDS = 60.0
"""An older use is left out, which keeps the rows small. A silent gateway's row lasts no longer."""

type Use = tuple[str, str, int]
"""A server's endpoint, a model, and the milliseconds since it was sent there."""


def shares_models(pool: Pool) -> bool:
    """Return whether another gateway may change what a pool's servers hold."""
    return pool.may_swap_models and pool.state.client_count > 1


def list_uses(pool: Pool, now: float) -> list[Use]:
    """Return this gateway's recent uses. Redis cannot parse a name with half of a surrogate pair."""
    return [
        (server.endpoint, model, round(1000 * (now - sent_at)))
        for server in pool.servers
        for model, sent_at in server.model_cache.sent_at.items()
        if now - sent_at < MAX_AGE_SECONDS and model.isprintable()
    ]


def record_uses(pool: Pool, uses: Iterable[Use], now: float) -> None:
    """Take in the other gateways' uses."""
    for endpoint, model, age_ms in uses:
        if server := pool.members.by_endpoint.get(endpoint):
            server.model_cache.record_use_elsewhere(str(model), now - age_ms / 1000)
