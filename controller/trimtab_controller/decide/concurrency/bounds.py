"""The range within which the concurrency limit moves."""

from dataclasses import dataclass

from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_common.policy.schema import Concurrency

DEFAULT_CEILING_FACTOR = 4
"""Without `max`, an adaptive limit grows to this multiple of the baseline. It bounds the harm of misleading metrics."""
MIN_DEFAULT_CEILING = 200
"""The lowest such ceiling, which leaves room to grow for a small fleet with the default `perInstance`."""


@dataclass(frozen=True, slots=True)
class Bounds:
    """The lowest limit, the configured one and the highest, for one number of ready instances."""

    lowest: int
    baseline: int
    highest: int

    def clamp(self, limit: float) -> int:
        """Return the nearest limit within the bounds."""
        return min(max(round(limit), self.lowest), self.highest)


def find_bounds(rules: Concurrency, ready: int) -> Bounds:
    """Return a policy's bounds. Each server keeps one request, since an idle server makes no other faster."""
    baseline = base_limit(rules, ready)
    if not rules.adaptive:
        highest = baseline
    elif "max" in rules.model_fields_set:
        highest = rules.max
    else:
        highest = min(max(DEFAULT_CEILING_FACTOR * baseline, MIN_DEFAULT_CEILING), rules.max)
    return Bounds(min(max(ready, rules.min), highest), baseline, highest)
