"""Narrows a large fleet to a few candidates, so that scoring costs the same on any fleet."""

from collections.abc import Iterator, Sequence
from itertools import chain, filterfalse, islice
from operator import attrgetter

from trimtab_gateway.pool.server import Engine
from trimtab_gateway.scheduling.context import Context

MAX_FULL_SCAN = 16
"""Up to this many engines are all scored, because a shortlist would be as long."""
HOLDERS = 4
"""The engines with the longest cached prefixes. With fewer, a popular prefix is copied while a holder has room."""
DRAWS = 6
"""The engines that are drawn at random. More balance the load better, and cost CPU time."""
IDLE_ENGINES = 2
"""The engines without a request. Draws would miss the last ones, which matters if a server runs one at a time."""
IDLE_SEARCH = 100
"""The engines among which those are looked for. With fewer, more of a large fleet idles while requests queue."""

_IN_FLIGHT = attrgetter("stats.in_flight")
_NAME = attrgetter("name")


def keep(engines: Sequence[Engine], context: Context) -> Sequence[Engine]:
    """Keep the engines that hold most of the prompt, some random ones and some idle ones."""
    if len(engines) <= MAX_FULL_SCAN:
        return engines
    drawn = context.random.sample(engines, DRAWS)
    loads_models_on_demand = context.pools[0].swaps_models
    if loads_models_on_demand or all(engine.is_failing for engine in drawn):
        return engines  # only a few engines may have the model in memory, or work at all
    shortlist = dict.fromkeys(chain(drawn, _find_holders(engines, context)))
    if all(map(_IN_FLIGHT, drawn)):
        start = context.random.randrange(len(engines))
        searched = islice(chain(engines[start : start + IDLE_SEARCH], engines), IDLE_SEARCH)
        idle = filterfalse(_IN_FLIGHT, searched)
        shortlist.update(dict.fromkeys(islice(idle, IDLE_ENGINES)))
    return list(shortlist)


def _find_holders(engines: Sequence[Engine], context: Context) -> Iterator[Engine]:
    """Yield those of the engines that hold most of the prompt in each pool."""
    for pool in context.pools if context.is_by_prompt else ():
        among = None if engines is pool.engines else set(map(_NAME, engines))
        for name in pool.state.find_holders(context.prompts[pool], HOLDERS, context.random, among):
            engine = pool.members.engine(name)
            # Two services may list the same server.
            if engine is not None and (len(context.pools) == 1 or engine in engines):
                yield engine
