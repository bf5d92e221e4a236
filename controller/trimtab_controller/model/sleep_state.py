"""The state of a workload's way to zero replicas and back."""

from dataclasses import dataclass
from typing import Annotated

from trimtab_controller.model.stored_name import stored_as


@dataclass(frozen=True, slots=True)
class RequestCount:
    """The sum of a service's request counters at a tick without open work. Only its changes mean anything."""

    total: float
    at: float


@dataclass(frozen=True, slots=True)
class IdleState:
    """A period in which nobody has used the service.

    Args:
        since: when it began.
        seen_at: when fresh data last confirmed it.
        announced_ticks: the consecutive ticks in which clients were told to wait, ahead of scaling to zero.
        wanted_by: the member of its GPU pool that waits for its GPUs; empty if none does.
    """

    since: float
    seen_at: float
    announced_ticks: Annotated[int, stored_as("told")] = 0
    wanted_by: str = ""


@dataclass(frozen=True, slots=True)
class SleepBackoff:
    """The wait after KEDA did not stop a workload whose sleep was announced. Only a real sleep resets it.

    Args:
        since: when the last announcement was withdrawn.
        seconds: how long after that the next one may begin.
    """

    since: float
    seconds: float


@dataclass(frozen=True, slots=True)
class SleepRecord:
    """A workload that Trimtab scaled to zero. It outlives the annotations of an HPA that is replaced or deleted.

    Args:
        policy: the key of the policy that scaled it.
        since: when, in RFC 3339.
        namespace: with `api`, `kind` and `name`, the workload.
        workload_uid: tells a recreated workload from the one that was scaled; empty if not known.
        wake_attempts: how many ticks in a row have planned to wake it.
    """

    policy: str
    since: str
    namespace: str
    api: str
    kind: str
    name: str
    workload_uid: str = ""
    wake_attempts: int = 0


@dataclass(frozen=True)
class SleepState:
    """The way to zero replicas and back.

    Args:
        idle: None while the service is in use.
        asleep: set from the tick that scales the workload to zero until it runs again.
        request_count: that of the last tick, for a member of a GPU pool.
        is_desired_zero: whether KEDA was last told to let the service sleep.
        desired_rose_at: when that ended; None once KEDA can no longer read the 0.
        sleep_backoff: None unless KEDA has failed to stop the workload since it was last at zero.
        has_counted_task: whether the metrics of a backlog's workers have ever shown a task.
    """

    idle: IdleState | None = None
    asleep: SleepRecord | None = None
    request_count: RequestCount | None = None
    is_desired_zero: bool = False
    desired_rose_at: float | None = None
    sleep_backoff: SleepBackoff | None = None
    has_counted_task: bool = False
