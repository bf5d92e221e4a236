"""Servers that take no requests although no readiness probe says so.

They are asleep, as vLLM is after `POST /sleep`, or they have no pod and their scrapes fail.
"""

from collections.abc import Collection
from dataclasses import replace

from trimtab_common.signals import Signal
from trimtab_controller.model.sample import any_fresh, last_value
from trimtab_controller.model.snapshot import Instance
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics


class UnavailableServers:
    """The instances that were last seen asleep or down. They are remembered so that missing data revives none."""

    def __init__(self) -> None:
        self._asleep: dict[str, dict[str, str | None]] = {}
        """By policy key and instance name, the UID of the sleeping pod, if known."""
        self._down: dict[str, set[str]] = {}
        """By policy key, the instance names."""

    def mark_asleep(self, policy: str, instances: tuple[Instance, ...], metrics: PolicyMetrics) -> tuple[Instance, ...]:
        """Return the instances, with the sleeping ones marked as not ready."""
        previous = self._asleep.pop(policy, {})
        if not previous and all(metrics.values.get(Signal.AWAKE, {}).values()):
            return instances
        asleep = {instance.name: instance.uid for instance in instances if _is_asleep(instance, previous)}
        if metrics.problem is not None:  # an instance that is not listed may still exist
            listed = {instance.name for instance in instances}
            asleep |= {name: uid for name, uid in previous.items() if name not in listed}
        if asleep:
            self._asleep[policy] = asleep
        return tuple(replace(one, ready=False) if one.name in asleep else one for one in instances)

    def mark_down(self, policy: str, instances: tuple[Instance, ...], metrics: PolicyMetrics) -> tuple[Instance, ...]:
        """Return the instances, with those marked as down that have no pod, a failing scrape and no fresh sample.

        A pod is left to its readiness probe, which does not depend on Prometheus' network path or scrape timeout.
        If no target is up, that path is the likelier cause, so the failing ones are only marked as unreachable.
        """
        up = metrics.up()
        down = {name for name in self._down.pop(policy, ()) if up.get(name) != 1.0}
        if metrics.problem is None:
            down &= {instance.name for instance in instances if instance.pod is None}
            failing = [one for one in instances if one.pod is None and up.get(one.name) == 0.0]
            if any(up.get(instance.name) == 1.0 for instance in instances):
                down |= {instance.name for instance in failing if not any_fresh(instance.signals)}
            elif unreachable := {instance.name for instance in failing} - down:
                instances = tuple(replace(one, unreachable=one.name in unreachable) for one in instances)
        if not down:
            return instances
        self._down[policy] = down
        return tuple(replace(one, ready=False, down=True) if one.name in down else one for one in instances)

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the cached state of every policy whose key is not in `kept`."""
        retain_only(kept, self._asleep, self._down)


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
