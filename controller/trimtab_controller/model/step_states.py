"""The states of the scaling rules that add replicas in bounded steps, and judge each step."""

from dataclasses import dataclass
from enum import StrEnum


@dataclass(frozen=True, slots=True)
class SilenceState:
    """The latest step for servers whose scrapes time out, which asked for `replicas` at time `at`.

    Args:
        is_first: whether the learned throughput is still that from before the silence.
        answered_at: when one of the added replicas first answered a scrape.
        unanswered_steps: how many steps in a row have followed another without such an answer.
        replicas_before: the fleet's size before the first step.
        earlier_pods: the pods that had served before this step. All others count as added.
        are_added_underused: whether those were last seen to finish clearly less than a replica can.
    """

    at: float
    replicas: int
    is_first: bool = True
    answered_at: float | None = None
    unanswered_steps: int = 0
    replicas_before: int = 0
    earlier_pods: tuple[str, ...] = ()
    are_added_underused: bool = False


class WorkerPlace(StrEnum):
    """What added replicas have shown about the queue's workers."""

    UNKNOWN = "unknown"
    IN_PODS = "in pods"
    ELSEWHERE = "elsewhere"


@dataclass(frozen=True, slots=True)
class WorkersState:
    """What the workers did beside a backlog at time `at`, before any further replica served.

    Args:
        running: their requests in flight.
        served_rps: the requests that the servers finished; 0 if that is unknown.
        has_helped: whether the last step for overfilled replicas has raised that rate; None without a verdict.
    """

    at: float
    replicas: int
    running: int
    served_rps: float
    place: WorkerPlace = WorkerPlace.UNKNOWN
    has_helped: bool | None = None


@dataclass(frozen=True, slots=True)
class SlowdownState:
    """A period in which work waits or the SLO is missed, although each replica finishes less than it has before.

    Args:
        since: since when work has waited or the SLO was missed, which was last so at `seen_at`.
        proven_work: the work that one replica is known to finish.
        replicas: the fleet before the current step; 0 until the replicas are seen to finish less.
        work: what that fleet finished.
        response_seconds: its mean response time.
        has_helped: whether the last step has raised that work, or shortened that time.
        retry_at: set once the step has not helped, to the time at which another may follow.
        failures: how many steps have not helped.
    """

    since: float
    seen_at: float
    proven_work: float
    replicas: int = 0
    work: float = 0.0
    response_seconds: float = 0.0
    has_helped: bool = False
    retry_at: float | None = None
    failures: int = 0
