"""Keeps a request to the servers whose context length fits its prompt and its output."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from trimtab_gateway.pool.pool import Pool, Server, Tier
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.context import Context, Prompts

MIN_BYTES_PER_TOKEN = 2
"""The gateway has no tokenizer, so it assumes dense text such as JSON or Chinese. Prose has about 4 bytes per token. A
lower value avoids more errors, and sends more of the prompts that would fit anywhere to the largest servers.
"""
TEMPLATE_TOKENS = 64
"""Allowance for what a chat template adds to a prompt."""


def keep(servers: Sequence[Server], context: Context) -> Sequence[Server]:
    """Drop the servers that may be too small. If all may be, keep the largest, which then judge the request."""
    pools = context.pools
    if len(pools) == 1 and not pools[0].models.servers_differ:
        return servers
    request = context.request
    tokens = estimate_tokens(request, context.prompts)
    if fits_everywhere(tokens, pools):
        return servers
    limits = [server.pool.models.context_tokens(server.endpoint, request.model) for server in servers]
    running = [limit for server, limit in zip(servers, limits, strict=True) if server.tier is not Tier.DOWN]
    needed = min(tokens, max(running or limits))
    return [server for server, limit in zip(servers, limits, strict=True) if limit >= needed]


def is_last_resort(server: Server, request: Request, prompts: Prompts) -> bool:
    """Return whether a request may not fit its server, and got it because other servers are smaller still."""
    pool = server.pool
    limit = pool.models.context_tokens(server.endpoint, request.model)
    return estimate_tokens(request, prompts) > limit and not fits_everywhere(limit, (pool, *pool.neighbours))


def estimate_tokens(request: Request, prompts: Prompts, bytes_per_token: int = MIN_BYTES_PER_TOKEN) -> int:
    """Estimate the context length that a request needs, from its prompt's text or else from its whole body."""
    prompt = next(iter(prompts.values()), None)
    size_bytes = (request.body_bytes or request.content_length) if prompt is None else prompt.size_bytes
    return size_bytes // bytes_per_token + TEMPLATE_TOKENS + request.max_output_tokens


def fits_everywhere(tokens: float, pools: Iterable[Pool]) -> bool:
    """Return whether no server of these pools has a shorter context."""
    return all(tokens <= pool.models.shortest_context_tokens for pool in pools)
