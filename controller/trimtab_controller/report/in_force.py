"""The limit and weights that are in force after a tick, which are not its planned ones if the publish failed."""

from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

from trimtab_controller.model.plan import Actuator, Hold
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import Known, known
from trimtab_controller.model.tick import PolicyTick


class InForce(NamedTuple):
    """A policy's last published limit and weights. For a policy that only observes, those that it would publish."""

    limit: int | None = None
    weights: Mapping[str, float] = MappingProxyType({})


def find_publish_failure(tick: PolicyTick) -> Hold | None:
    """Return the hold that says why a tick's limit and weights did not reach Redis, or None."""
    failures = (hold for hold in tick.plan.holds if hold.reason.code in (Code.Failed, Code.Refused))
    return next((hold for hold in failures if hold.field == Actuator.PUBLISH), None)


def values_in_force(tick: PolicyTick, previous: InForce) -> InForce:
    """Return what a tick has published, or else what it has read from Redis, or else the previous values."""
    stored = known(tick.service.published)
    if stored is not None:
        previous = InForce(stored.limit, stored.weights)
    elif isinstance(tick.service.published, Known):
        previous = InForce()
    publish = tick.plan.publish
    if publish is None or find_publish_failure(tick) is not None:
        return previous
    limit = previous.limit if publish.limit is None else publish.limit
    if publish.endpoints is None:
        return InForce(limit, previous.weights)
    return InForce(limit, {row.instance: row.weight for row in publish.endpoints})
