"""Decide how many data-parallel ranks the ranking lists for each LLM server.

A server answers 400 to a rank that it does not have, so a count is published only while it is known to be right.
"""

from trimtab.contract import MAX_ENGINES
from trimtab_common.signals import Signal
from trimtab_controller.decide.instances import Member
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.state import PrefixCacheState


def count_engines(member: Member, view: ServiceView, cache: PrefixCacheState) -> int | None:
    """Return a server's data-parallel ranks, or None if it has one or their number is unknown."""
    if Signal.ENGINES in view.policy.spec.signals.disabled():
        return None
    count = member.seen.fresh_value(Signal.ENGINES) if view.trusted and member.seen is not None else None
    if count is None:
        count = _published_count(member.name, view, cache)
    return int(count) if count is not None and count == int(count) and 1 < count <= MAX_ENGINES else None


def _published_count(name: str, view: ServiceView, cache: PrefixCacheState) -> int | None:
    """Return the count that bridges a gap in the metrics, unless the server has restarted since it was published."""
    published = view.published
    if published is None or published.serving_since.get(name) != cache.serving_since:
        return None
    return published.engines.get(name)
