"""Chooses a server: filters narrow the candidates, and the one with the lowest product of all cost terms wins.

To add a filter or a cost term, write a module in `filters/` or `costs/`, and add its name to the list below.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from importlib import import_module
from operator import mul
from random import Random
from types import MappingProxyType

from trimtab.balancer.shared_state import rendezvous_order
from trimtab_gateway.pool.pool import Pool, Server
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.context import Context, Prompts

FILTERS = (
    "model",
    "subset",
    "stored_response",
    "health",
    "capacity",
    "session",
    "implausibly_fast",
    "imbalance",
    "sample",
)
"""In order. Each module has `keep(servers, context)`, which returns the servers that remain."""
COST_TERMS = (
    "load",
    "prefix_cache",
    "hold_queue",
)
"""Each module has `costs(servers, context)`, which returns a positive factor per server, or None if it has no say."""

Filter = Callable[[Sequence[Server], Context], Sequence[Server]]
CostTerm = Callable[[Sequence[Server], Context], Sequence[float] | None]

_filters: list[Filter] = [import_module(f"{__package__}.filters.{name}").keep for name in FILTERS]
_cost_terms: list[CostTerm] = [import_module(f"{__package__}.costs.{name}").costs for name in COST_TERMS]
_NONE_WAITING: Mapping[Pool, int] = MappingProxyType({})


def choose_server(
    pools: Sequence[Pool],
    request: Request,
    prompts: Prompts,
    *,
    now: float,
    random: Random,
    full: Collection[str] = (),
    waiting: Mapping[Pool, int] = _NONE_WAITING,
) -> Server | None:
    """Return the best server of these pools for a request, or None if none can answer it. See `Context`."""
    candidates: list[Server] = []
    is_by_prompt = True
    for pool in pools:
        pool.refresh(now)
        candidates += pool.servers
        is_by_prompt = is_by_prompt and pool in prompts
    context = Context(request, prompts, is_by_prompt, now, random, full, waiting, random.random())
    servers: Sequence[Server] = candidates
    for keep in _filters:
        if not servers:
            break
        servers = keep(servers, context)
    if len(servers) <= 1:
        return servers[0] if servers else None
    return _break_tie(_cheapest(servers, context), context)


def _cheapest(servers: Sequence[Server], context: Context) -> list[Server]:
    """Return the servers with the lowest product of all cost terms."""
    totals = [1.0] * len(servers)
    for term in _cost_terms:
        if (factors := term(servers, context)) is not None:
            totals = list(map(mul, totals, factors))
    lowest = min(totals)
    return [server for server, total in zip(servers, totals, strict=True) if total == lowest]


def _break_tie(servers: Sequence[Server], context: Context) -> Server:
    """Choose among equally good servers by the request's session key, or else at random."""
    if len(servers) == 1:
        return servers[0]
    if session := context.request.session:
        by_stats = {server.stats: server for server in servers}
        return by_stats[rendezvous_order(session, list(by_stats))[0]]
    return context.random.choice(servers)
