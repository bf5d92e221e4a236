"""Chooses a server: filters narrow the candidates, and the one with the lowest product of all cost terms wins.

The candidates are engines: a server with data-parallel ranks appears once for each rank.

To add a filter or a cost term, write a module in `filters/` or `costs/`, and add its name to a list below. A filter's
entry also says how the access log names a choice that it has decided.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from importlib import import_module
from operator import mul
from random import Random
from types import MappingProxyType

from trimtab.balancer.shared_state import rendezvous_order
from trimtab_gateway.pool.health import HealthState
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine, ServerPool
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.reasons import ChosenBy
from trimtab_gateway.scheduling import equal_hits
from trimtab_gateway.scheduling.context import Context, Prompts
from trimtab_gateway.scheduling.filters.shortlist import DRAWS, MAX_FULL_SCAN

REQUIREMENTS = {
    "model": ChosenBy.MODEL,
    "subset": ChosenBy.PROXY,
    "holder": ChosenBy.FOLLOW_UP,
    "context_length": ChosenBy.MODEL,
    "health": ChosenBy.HEALTH,
    "failed_attempt": ChosenBy.RETRY,
}
"""The filters that drop the servers that cannot answer, in order. Each module has `keep(engines, context)`."""
PREFERENCES = {
    "capacity": ChosenBy.ROOM,
    "session": ChosenBy.SESSION,
    "shortlist": ChosenBy.RANDOM,
    "loaded_model": ChosenBy.LOADED_MODEL,
    "implausibly_fast": ChosenBy.HEALTH,
    "earliest_finish": ChosenBy.LOAD,
    "free_slots": ChosenBy.ROOM,
    "kv_cache": ChosenBy.ROOM,
    "slow_servers": ChosenBy.LOAD,
    "imbalance": ChosenBy.LOAD,
    "sample": ChosenBy.RANDOM,
}
"""The filters that run after those, and never drop all servers."""
ONLY_FOR_LLMS = ("free_slots", "kv_cache", "slow_servers", "imbalance")
"""Those of them that need an engine's readings or a prompt. Skipping them for other servers only saves CPU time."""
COST_TERMS = (
    "load",
    "prefix_cache",
    "working_set",
    "speed",
    "hold_queue",
)
"""Each module has `costs(engines, context)`, which returns a positive factor per server, or None if it has no say."""

type Filter = Callable[[Sequence[Engine], Context], Sequence[Engine]]
type CostTerm = Callable[[Sequence[Engine], Context], Sequence[float] | None]

_requirements: list[tuple[Filter, ChosenBy]] = [
    (import_module(f"{__package__}.filters.{name}").keep, rule) for name, rule in REQUIREMENTS.items()
]
_preferences: list[tuple[Filter, ChosenBy]] = [
    (import_module(f"{__package__}.filters.{name}").keep, rule) for name, rule in PREFERENCES.items()
]
_plain_preferences = [each for name, each in zip(PREFERENCES, _preferences, strict=True) if name not in ONLY_FOR_LLMS]
_cost_terms: list[CostTerm] = [import_module(f"{__package__}.costs.{name}").costs for name in COST_TERMS]
_NONE_WAITING: Mapping[ServerPool, int] = MappingProxyType({})


def choose_server(
    pools: Sequence[Pool],
    request: Request,
    prompts: Prompts,
    *,
    now: float,
    random: Random,
    with_room: Collection[Engine] | None = None,
    waiting: Mapping[ServerPool, int] = _NONE_WAITING,
    among: Sequence[Engine] | None = None,
) -> Engine | None:
    """Return the best server of these pools, or of those in `among`, or None if none can answer. See `Context`.

    The rule that has decided is noted in the request's `reasons`.
    """
    is_by_prompt = bool(prompts) and all(map(prompts.__contains__, pools))
    context = Context(request, pools, prompts, is_by_prompt, now, random, with_room, waiting, random.random())
    engines = _eligible(context, among)
    is_plain = len(pools) == 1 and not (is_by_prompt or pools[0].settings.llm)
    rule = context.narrowed_by
    for keep, its_rule in _plain_preferences if is_plain else _preferences:
        if len(engines) <= 1:
            break
        engines = keep(engines, context)
        rule = its_rule
    if not engines:
        return None
    engine = engines[0]
    if len(engines) > 1:
        engine, rule = _choose_by_cost(engines, context)
    # The earlier choice of a service, or of a new session's server, is the one that has decided.
    repeats_choice = rule is ChosenBy.ONLY_SERVER
    if rule is ChosenBy.FOLLOW_UP and request.holder is not None and request.holder.is_session:
        rule = ChosenBy.SESSION
        repeats_choice = not request.has_several_services
    if not (repeats_choice and engine in request.reasons.choices):
        request.reasons.choices[engine] = rule
    return engine


def choose_fallback(pool: Pool, request: Request, *, now: float, random: Random) -> Engine | None:
    """Return the less loaded of two servers that can answer. This is cheap, for a choice that rarely applies."""
    engines = find_eligible(pool, request, now=now, random=random)
    if len(engines) > MAX_FULL_SCAN:
        engines = random.sample(engines, DRAWS)
    state = HealthState.HEALTHY
    healthy = [engine for engine in engines if engine.health.state is state] or engines
    if not healthy:
        return None
    first, second = healthy[int(random.random() * len(healthy))], healthy[int(random.random() * len(healthy))]
    return first if first.stats.fleet_requests() <= second.stats.fleet_requests() else second


def find_eligible(pool: Pool, request: Request, *, now: float, random: Random) -> Sequence[Engine]:
    """Return the servers of a pool that can answer a request."""
    return _eligible(Context(request, (pool,), {}, False, now, random, None, _NONE_WAITING, 1.0))


def _eligible(context: Context, among: Sequence[Engine] | None = None) -> Sequence[Engine]:
    """Return the servers that meet all requirements."""
    engines: Sequence[Engine] = among or ()
    for pool in context.pools if among is None else ():
        pool.upkeep.on_demand(context.now)
        if pool.members.draining and (holders := pool.members.draining_holders(context.request)):
            engines = [*engines, *holders]
        engines = [*engines, *pool.engines] if engines else pool.engines
    for keep, rule in _requirements:
        kept = engines and keep(engines, context)
        if kept is not engines and len(kept) < len(engines):
            context.narrowed_by = rule
        engines = kept
    return engines


def _cheapest(engines: Sequence[Engine], context: Context) -> list[Engine]:
    """Return the servers with the lowest product of all cost terms, as `equal_hits` adjusts it."""
    totals: Sequence[float] = [1.0] * len(engines)
    for term in _cost_terms:
        if (factors := term(engines, context)) is not None:
            totals = list(map(mul, totals, factors, strict=False))
    totals = equal_hits.adjust_costs(engines, totals, context)
    lowest = min(totals)
    return [engine for engine, total in zip(engines, totals, strict=True) if total == lowest]


def _choose_by_cost(candidates: Sequence[Engine], context: Context) -> tuple[Engine, ChosenBy]:
    """Return the cheapest server and what set it apart. A tie goes by the request's session key, or else at random."""
    engines = _cheapest(candidates, context)
    hits = context.cache_hits
    has_longer_prefix = context.is_by_prompt and hits[engines[0]] > min(map(hits.__getitem__, candidates))
    rule = ChosenBy.PREFIX_CACHE if has_longer_prefix else ChosenBy.LOAD
    if len(engines) == 1:
        return engines[0], rule
    if session := context.request.session:
        by_stats = {engine.stats: engine for engine in engines}
        return by_stats[rendezvous_order(session, list(by_stats))[0]], ChosenBy.SESSION
    return context.random.choice(engines), rule if len(engines) < len(candidates) else ChosenBy.RANDOM
