"""Decide which changes of the weights are worth reporting. Every ranking is published, reported or not."""

from collections.abc import Mapping
from math import fsum, isclose, sqrt

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import Change, RankedEndpoint
from trimtab_controller.model.reason import Code

MIN_REPORTED_CHANGE = 0.1
"""The change of a weight that is reported, beyond its noise. It is relative to the weight, or to an equal share."""
MAX_NOISE = 0.6
"""The most that is attributed to noise, so that a large change is reported at any traffic."""


def differ_clearly(view: ServiceView, before: Mapping[str, float], after: Mapping[str, float]) -> bool:
    """Return whether other instances get requests, or a weight has moved further than noise would move it."""
    serving = {name for name, weight in after.items() if weight}
    if serving != {name for name, weight in before.items() if weight}:
        return True
    noise = _relative_noise(view)
    changes = (abs(after[name] - before[name]) / max(before[name], after[name], 1.0 / len(serving)) for name in serving)
    return any(change > MIN_REPORTED_CHANGE + noise for change in changes)


def _relative_noise(view: ServiceView) -> float:
    """Return how much an instance's requests vary between rate windows: by chance, and as batches end together."""
    window = view.policy.spec.signals.window
    requests = window * fsum(member.facts.rate or 0.0 for member in view.fleet)
    by_chance = sqrt(len(view.fleet) / max(requests, 1.0))
    by_batches = min((member.facts.latency for member in view.fleet if member.facts.latency), default=0.0) / window
    return min(by_chance + by_batches, MAX_NOISE)


def list_changes(current_weights: Mapping[str, float], rows: tuple[RankedEndpoint, ...]) -> tuple[Change, ...]:
    """Return a change for each weight that differs from the published ranking."""
    changes = []
    for row in rows:
        before = current_weights.get(row.instance, 0.0)
        if not isclose(row.weight, before, rel_tol=1e-3):
            changes.append(Change(f"weight {row.instance}", before or None, row.weight, row.why))
    listed = {row.instance for row in rows}
    ended = sorted(name for name, weight in current_weights.items() if weight > 0.0 and name not in listed)
    return (*changes, *(Change(f"weight {name}", current_weights[name], None, Code.Gone()) for name in ended))
