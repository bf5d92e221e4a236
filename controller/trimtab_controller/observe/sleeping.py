"""Servers that pass their readiness probe but take no requests, as vLLM does after `POST /sleep`."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from trimtab_controller.model.sample import Signal, last_value
from trimtab_controller.model.snapshot import Instance
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.series_matching import PolicyMetrics


class SleepingServers:
    """The instances that last reported `awake` 0. They are remembered so that a failed scrape sends them no traffic."""

    def __init__(self) -> None:
        self._uids: dict[str, dict[str, str | None]] = {}
        """By policy key and instance name, the UID of the sleeping pod, if known."""

    def mark(self, policy: str, instances: tuple[Instance, ...], metrics: PolicyMetrics) -> tuple[Instance, ...]:
        """Return the instances, with the sleeping ones marked as not ready."""
        previous = self._uids.pop(policy, {})
        if not previous and all(metrics.values.get(Signal.AWAKE, {}).values()):
            return instances
        asleep = {instance.name: instance.uid for instance in instances if _is_asleep(instance, previous)}
        if metrics.problem is not None:  # an instance that is not listed may still exist
            listed = {instance.name for instance in instances}
            asleep |= {name: uid for name, uid in previous.items() if name not in listed}
        if asleep:
            self._uids[policy] = asleep
        return tuple(replace(one, ready=False) if one.name in asleep else one for one in instances)

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the cached state of every policy whose key is not in `kept`."""
        retain_only(kept, self._uids)


def _is_asleep(instance: Instance, previous: dict[str, str | None]) -> bool:
    """Return whether an instance reports `awake` 0, or has no reading now and the same pod was asleep before."""
    if Signal.AWAKE not in instance.signals:
        return False
    awake = last_value(instance.signals[Signal.AWAKE])
    if awake is not None:
        return awake == 0.0
    if instance.name not in previous:
        return False
    uid = previous[instance.name]
    return uid is None or instance.uid in (None, uid)
