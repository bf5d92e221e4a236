"""Chooses a server: filters narrow the candidates, and the one with the lowest product of all cost terms wins.

The candidates are engines: a server with data-parallel ranks appears once for each rank.

To add a filter or a cost term, write a module in `filters/` or `costs/`, and add its name to a list below.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from importlib import import_module
from operator import mul
from random import Random
from types import MappingProxyType

from trimtab.balancer.shared_state import rendezvous_order
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.pool import Pool, Server
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.context import Context, Prompts

REQUIREMENTS = (
    "model",
    "subset",
    "stored_response",
    "context_length",
    "health",
)
"""The filters that drop the servers that cannot answer, in order. Each module has `keep(servers, context)`."""
PREFERENCES = (
    "capacity",
    "session",
    "implausibly_fast",
    "slow_servers",
    "imbalance",
    "sample",
)
"""The filters that run after those, and never drop all servers."""
COST_TERMS = (
    "load",
    "prefix_cache",
    "speed",
    "hold_queue",
)
"""Each module has `costs(servers, context)`, which returns a positive factor per server, or None if it has no say."""

Filter = Callable[[Sequence[Server], Context], Sequence[Server]]
CostTerm = Callable[[Sequence[Server], Context], Sequence[float] | None]

_requirements: list[Filter] = [import_module(f"{__package__}.filters.{name}").keep for name in REQUIREMENTS]
_preferences: list[Filter] = [import_module(f"{__package__}.filters.{name}").keep for name in PREFERENCES]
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
    among: Sequence[Server] | None = None,
) -> Server | None:
    """Return the best server of these pools, or of those in `among`, or None if none can answer. See `Context`."""
    is_by_prompt = bool(prompts) and all(map(prompts.__contains__, pools))
    context = Context(request, pools, prompts, is_by_prompt, now, random, full, waiting, random.random())
    servers = _eligible(context, among)
    for keep in _preferences if servers else ():
        servers = keep(servers, context)
    if len(servers) <= 1:
        return servers[0] if servers else None
    return _break_tie(_cheapest(servers, context), context)


def choose_fallback(pool: Pool, request: Request, *, now: float, random: Random) -> Server | None:
    """Return the less loaded of two servers that can answer. This is cheap, for a choice that rarely applies."""
    servers = _eligible(Context(request, (pool,), {}, False, now, random, (), _NONE_WAITING, 1.0))
    state = HealthState.HEALTHY
    healthy = [server for server in servers if server.health.state is state] or servers
    if not healthy:
        return None
    first, second = healthy[int(random.random() * len(healthy))], healthy[int(random.random() * len(healthy))]
    return first if first.stats.fleet_requests() <= second.stats.fleet_requests() else second


def _eligible(context: Context, among: Sequence[Server] | None = None) -> Sequence[Server]:
    """Return the servers that meet all requirements."""
    servers: Sequence[Server] = among or ()
    for pool in context.pools if among is None else ():
        pool.refresh(context.now)
        servers = [*servers, *pool.engines]
    for keep in _requirements:
        servers = servers and keep(servers, context)
    return servers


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
