"""The recent allocations of each GPU pool, for the dashboard and the metrics.

Ticks write the history and the HTTP thread reads it without a lock, as with `RecentTicks`.
"""

from collections import deque
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from trimtab_controller.model.gpu_pool import GpuAllocation, GpuShare
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.tick_record import gpu_pool_report

MAX_TICKS = 240
"""One hour at the default interval."""


class _Sample(NamedTuple):
    """One tick's chart data. `held` has the GPUs of each member's pods."""

    at: float
    gpus: int | None
    needed: int
    held: dict[str, int]


def _needed_gpus(share: GpuShare) -> int:
    """Return the GPUs that a member needs. If its replicas' size is unknown, it keeps those that it holds."""
    return share.held_gpus if share.gpus_per_replica is None else share.needed * share.gpus_per_replica


class GpuPoolHistory:
    """Keeps each pool's last allocation and its chart."""

    def __init__(self) -> None:
        self._latest: dict[str, GpuAllocation] = {}
        self._past: dict[str, deque[_Sample]] = {}

    def keep(self, pools: Collection[str]) -> None:
        """Forget all pools but these."""
        self._latest = {pool: allocation for pool, allocation in self._latest.items() if pool in pools}
        self._past = {pool: samples for pool, samples in self._past.items() if pool in pools}

    def add(self, at: float, plans: Iterable[Plan]) -> None:
        """Record the allocations of a tick, once for each pool."""
        for pool, allocation in {plan.gpu_pool.pool: plan.gpu_pool for plan in plans if plan.gpu_pool}.items():
            needed = sum(map(_needed_gpus, allocation.shares))
            held = {share.policy: share.held_gpus for share in allocation.shares}
            sample = _Sample(at, allocation.gpus, needed + allocation.other_gpus, held)
            self._past.setdefault(pool, deque(maxlen=MAX_TICKS)).append(sample)
            self._latest[pool] = allocation

    def as_json(self, policy: str | None = None) -> list[dict[str, Any]]:
        """Return each pool with its time series, or only the pool of one policy."""
        pools = []
        for pool, allocation in sorted(self._latest.items()):
            members = [share.policy for share in allocation.shares]
            if policy is None or policy in members:
                samples = tuple(self._past.get(pool, ()))
                past: dict[str, Any] = {
                    name: [getattr(each, name) for each in samples] for name in ("at", "gpus", "needed")
                }
                past["held"] = {member: [each.held.get(member) for each in samples] for member in members}
                pools.append({**gpu_pool_report(allocation), "past": past})
        return pools

    def allocations(self) -> tuple[GpuAllocation, ...]:
        """Return each pool's last allocation."""
        return tuple(self._latest.values())
