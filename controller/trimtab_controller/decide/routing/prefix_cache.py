"""Track the size of each LLM server's prefix cache, and when a start of the server last emptied it.

Clients drop their index of a server's cache whenever its `serving_since` increases, so only a start may increase it.
"""

from collections.abc import Mapping

from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.state import PrefixCacheState

COUNTER_RESET_SHARE = 0.5
"""A request counter that falls to this share of its last value was reset. Cancelled requests and a lagging Prometheus
replica lower it by less.
"""
MIN_START_GAP_SECONDS = 0.001
"""A start is dated at least this long after the previous one, so that clients see it even if the clock stepped back."""


def track_prefix_caches(view: ServiceView, before: Mapping[str, PrefixCacheState]) -> dict[str, PrefixCacheState]:
    """Return the state of each server's prefix cache after this tick; empty unless the service is an LLM."""
    if not view.policy.spec.is_llm:
        return {}
    return {member.name: _track(member, view, before.get(member.name)) for member in view.fleet}


def _track(member: Member, view: ServiceView, before: PrefixCacheState | None) -> PrefixCacheState:
    """Update one server's cache state. Whatever this tick does not measure keeps its last known value."""
    # A controller without state takes an ejected server for a new one, but the ranking shows that it is not.
    is_inherited = before is None and member.name in view.ranking
    if before is None:
        ready_at = None if is_inherited or member.seen is None else member.seen.ready_at
        before = PrefixCacheState(serving_since=ready_at)
    tokens, serving_since = _merge_published(member.name, view, before)
    arrived = None
    if view.trusted and member.seen is not None:  # the sums of a partial answer are too low
        arrived = member.seen.fresh_value(Signal.ARRIVED)
        tokens = round(member.seen.fresh_value(Signal.CACHE_TOKENS) or 0.0) or tokens
    began_serving = member.memory.serving_since == view.now and not is_inherited
    if began_serving or _was_reset(before.arrived, arrived):
        started_at = max(view.now, (serving_since or 0.0) + MIN_START_GAP_SECONDS)
        # The counter may still be the previous process's, whose reset would count as a second start.
        return PrefixCacheState(tokens, started_at)
    return PrefixCacheState(tokens, serving_since, before.arrived if arrived is None else arrived)


def _merge_published(name: str, view: ServiceView, state: PrefixCacheState) -> tuple[int | None, float | None]:
    """Return a server's cache size and start time, completed from the ranking that another controller may have left."""
    if view.published is None:
        return state.tokens, state.serving_since
    starts = (state.serving_since, view.published.serving_since.get(name))
    return state.tokens or view.published.cache_tokens.get(name), max(filter(None, starts), default=None)


def _was_reset(previous: float | None, counter: float | None) -> bool:
    """Return whether a request counter has started again from zero."""
    if not previous or counter is None:
        return False
    return counter <= COUNTER_RESET_SHARE * previous
