"""The limit and weights that are in force after a tick, which are not its planned ones if the publish failed."""

from collections.abc import Mapping
from math import inf
from types import MappingProxyType
from typing import NamedTuple

from trimtab_controller.model.plan import Actuator, Hold
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Known, known
from trimtab_controller.model.tick import PolicyTick


class InForce(NamedTuple):
    """A policy's last published limit and weights. For a policy that only observes, those that it would publish.

    Args:
        expires_at: when Redis drops them, unless a publish renews them.
        has_expired: whether that has happened, so that none are left.
    """

    limit: int | None = None
    weights: Mapping[str, float] = MappingProxyType({})
    expires_at: float = inf
    has_expired: bool = False

    def by_field(self) -> dict[str, float]:
        """Return the values under the names that their changes have."""
        weights = {f"weight {name}": weight for name, weight in self.weights.items()}
        return weights if self.limit is None else {"limit": self.limit, **weights}


def find_publish_failure(tick: PolicyTick) -> Hold | None:
    """Return the hold that says why a tick's limit and weights did not reach Redis, or None."""
    failures = (hold for hold in tick.plan.holds if hold.reason.code in (Code.Failed, Code.Refused))
    return next((hold for hold in failures if hold.field == Actuator.PUBLISH), None)


def values_in_force(tick: PolicyTick, previous: InForce) -> InForce:
    """Return what a tick has published, or else what it has read from Redis, or else the unexpired previous values."""
    previous = _stored_values(tick, previous)
    publish = tick.plan.publish
    if publish is None or find_publish_failure(tick) is not None:
        return previous
    limit = previous.limit if publish.limit is None else publish.limit
    rows = publish.endpoints
    weights = previous.weights if rows is None else {row.instance: row.weight for row in rows}
    return InForce(limit, weights, tick.plan.at + publish.valid_for_seconds)


def _stored_values(tick: PolicyTick, previous: InForce) -> InForce:
    """Return what Redis held before a tick's publish, as far as that is known."""
    stored = known(tick.service.published)
    if stored is not None and (stored.limit is not None or stored.weights):
        expires_at = previous.expires_at
        if not tick.plan.at < expires_at < inf and tick.plan.publish is not None:  # another process has written them
            expires_at = (stored.published_at or tick.plan.at) + tick.plan.publish.valid_for_seconds
        return InForce(stored.limit, stored.weights, expires_at)
    if tick.plan.at >= previous.expires_at:
        return InForce(expires_at=previous.expires_at, has_expired=True)
    return InForce() if isinstance(tick.service.published, Known) else previous
