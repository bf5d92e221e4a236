"""Applies the ranking's advice, such as weights and cache sizes, to the servers that exist. This module is pure."""

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from trimtab.contract import Endpoint, GatewaySettings, Ranking
from trimtab_gateway.pool.membership import Member

OBSERVATION_LAG_SECONDS = 5.0
"""A ranking that is published this soon after a pod became ready may still describe it as it was before.

A longer lag tolerates more clock skew, and delays the controller's verdict on a new pod.
"""
RESTART_AFTER_SECONDS = 60.0
"""A start that the controller dates this long after the pod became ready is a restart of the server within the pod.

An earlier one is the same start, noticed late, and must not empty the prefix index again.
"""


def advise(
    members: Sequence[Member], ranking: Ranking | None, settings: GatewaySettings, *, have_weights_expired: bool
) -> list[Endpoint]:
    """Return a row with the weight, cache and ranks of each member. One that is not ranked gets the mean weight."""
    ranked = {} if ranking is None else {row.endpoint: row for row in ranking.endpoints}
    published_at = 0.0 if ranking is None else ranking.published_at
    weights = [row.weight for row in ranked.values() if row.weight > 0.0 and not have_weights_expired]
    mean_weight = fmean(weights) if weights else 1.0
    rows = []
    for member in members:
        row = ranked.get(member.endpoint) or Endpoint(member.endpoint, "", 0, mean_weight, "")
        predates_readiness = member.ready_at is not None and published_at < member.ready_at + OBSERVATION_LAG_SECONDS
        weight = row.weight
        if member.is_terminating or member.is_last_resort:
            weight = 0.0
        elif have_weights_expired or (not weight and predates_readiness):
            weight = mean_weight
        cache_tokens = member.cache_tokens or row.cache_tokens
        # A pod may have fewer ranks than the one that had its address, and would reject a higher number.
        engines = settings.data_parallel_size or member.engines or (None if predates_readiness else row.engines) or 1
        row = replace(row, weight=weight, cache_tokens=cache_tokens, serving_since=_serving_since(member, row))
        rows.append(replace(row, engines=engines if engines > 1 else None))
    return rows


def _serving_since(member: Member, row: Endpoint) -> float | None:
    """Return the Unix time at which a server last started with an empty cache."""
    if member.ready_at is None or (row.serving_since or 0.0) > member.ready_at + RESTART_AFTER_SECONDS:
        return row.serving_since
    return member.ready_at
