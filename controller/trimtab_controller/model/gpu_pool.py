"""What is observed about GPU pools, and what is decided for them."""

from dataclasses import dataclass

from trimtab_controller.model.reason import Reason


@dataclass(frozen=True, slots=True)
class GpuUsage:
    """The GPUs of one member's workload.

    Args:
        gpus_per_replica: according to its pod template; None if that states none, or cannot be read.
        pods: its replicas that exist, including those that are pending or terminating.
        gpus: the GPUs that those ask for; None if they state none. It differs from the product during a rollout.
        is_rolling_out: whether replicas of an earlier template are still to be replaced.
        needs_surge: whether its strategy lets no replica stop before a new one is ready.
        unschedulable: those of `pods` that find no free GPUs, the first of them since `unschedulable_since`.
    """

    gpus_per_replica: int | None
    pods: int
    gpus: int | None = None
    is_rolling_out: bool = False
    needs_surge: bool = False
    unschedulable: int = 0
    unschedulable_since: float | None = None


@dataclass(frozen=True, slots=True)
class GpuQuota:
    """A ResourceQuota's limit on GPUs, and how many of them all pods of its namespace use."""

    hard: int
    used: int


@dataclass(frozen=True, slots=True)
class GpuShare:
    """One member's part of a GPU pool. The counts are replicas.

    Args:
        gpus_per_replica: None if it is unknown.
        minimum: what is guaranteed.
        needed: what the load, a schedule or a backlog needs now, at least `minimum`.
        wanted: what the model would run without the pool, with its margins and reserves.
        granted: what it may run. Spare GPUs can make this more than `wanted`.
        held_gpus: the GPUs of its pods that exist, including terminating ones.
        reason: why `granted` is less than `wanted`, or why the member keeps what it has.
    """

    policy: str
    priority: int
    gpus_per_replica: int | None
    minimum: int
    needed: int
    wanted: int
    granted: int
    held_gpus: int
    reason: Reason | None = None


@dataclass(frozen=True, slots=True)
class GpuAllocation:
    """How a GPU pool is divided in one tick. The plans of all its members refer to the same value.

    Args:
        pool: its `namespace/name`.
        gpus: its size; None if that cannot be read.
        other_gpus: those that workloads outside the pool use of its quota.
        missing_gpus: how many more the members' needs would take.
        problem: why the pool cannot be divided, or cannot give all minimums.
    """

    pool: str
    gpus: int | None
    shares: tuple[GpuShare, ...]
    other_gpus: int = 0
    missing_gpus: int = 0
    problem: Reason | None = None

    def share_of(self, policy: str) -> GpuShare:
        """Return a member's share."""
        return next(share for share in self.shares if share.policy == policy)
