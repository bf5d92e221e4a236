"""Keeps a request to the servers whose context length fits its prompt and its output."""

from collections.abc import Iterable, Sequence

from trimtab_gateway.pool.server import Engine, ServerPool, Tier
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.context import Context, Prompts

MIN_BYTES_PER_TOKEN = 2
"""The gateway has no tokenizer, so it assumes dense text such as JSON or Chinese. Prose has about 4 bytes per token. A
lower value avoids more errors, and sends more of the prompts that would fit anywhere to the largest servers.
"""
TEMPLATE_TOKENS = 64
"""Allowance for what a chat template adds to a prompt."""


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Drop the servers that may be too small. If all may be, keep the largest, which then judge the request."""
    pools = context.pools
    if len(pools) == 1 and not pools[0].models.servers_differ:
        return engines
    request = context.request
    tokens = estimate_tokens(request, context.prompts)
    if fits_everywhere(tokens, pools):
        return engines
    limits = [engine.pool.models.context_tokens(engine.endpoint, request.model) for engine in engines]
    running = [limit for engine, limit in zip(engines, limits, strict=True) if engine.tier is not Tier.DOWN]
    needed = min(tokens, max(running or limits))
    return [engine for engine, limit in zip(engines, limits, strict=True) if limit >= needed]


def is_last_resort(engine: Engine, request: Request, prompts: Prompts) -> bool:
    """Return whether a request may not fit its server, and got it because other servers are smaller still."""
    pool = engine.pool
    limit = pool.models.context_tokens(engine.endpoint, request.model)
    return estimate_tokens(request, prompts) > limit and not fits_everywhere(limit, (pool, *pool.neighbours))


def estimate_tokens(request: Request, prompts: Prompts, bytes_per_token: int = MIN_BYTES_PER_TOKEN) -> int:
    """Estimate the context length that a request needs, from its prompt's text or else from its whole body."""
    prompt = next(iter(prompts.values()), None)
    size_bytes = (request.body_bytes or request.content_length) if prompt is None else prompt.size_bytes
    return size_bytes // bytes_per_token + TEMPLATE_TOKENS + request.max_output_tokens


def fits_everywhere(tokens: float, pools: Iterable[ServerPool]) -> bool:
    """Return whether no server of these pools has a shorter context."""
    return all(tokens <= pool.models.shortest_context_tokens for pool in pools)
