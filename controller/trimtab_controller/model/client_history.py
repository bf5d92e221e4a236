"""The recent readings from which the clients' waits and late requests follow."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ClientReading:
    """The requests that wait in one tick, and the totals until then. A total that falls has been reset.

    Args:
        waiting: the requests in the queues and at the gateways, without deferred ones.
        dequeued: the attempts that the queue's workers have ended.
        answered: like `late` and `refused`, a total of the gateways.
    """

    at: float
    waiting: int = 0
    dequeued: int = 0
    answered: int = 0
    late: int = 0
    refused: int = 0


@dataclass(frozen=True, slots=True)
class BacklogHistory:
    """What earlier ticks have shown of a `backlog` and its workers.

    Args:
        slots: the whole number of tasks that all replicas last ran at once; 0 until they have.
        full_share: the share of the recent ticks in which they ran that number, and hardly any task waited.
        wait_seconds: how long the oldest task has waited at least; None if that is unknown.
        max_wait_seconds: how long at most; None if that is unknown.
        seen_queues: the queues of which any tick has seen a sign, so that a command's single reading agrees.
        stranded: the tasks that no running worker holds.
    """

    slots: int = 0
    full_share: float = 0.0
    wait_seconds: float | None = None
    max_wait_seconds: float | None = None
    seen_queues: tuple[str, ...] = ()
    stranded: int = 0


@dataclass(frozen=True, slots=True)
class ClientHistory:
    """The readings of the last rate window, oldest first.

    Args:
        stalled_since: since when requests have waited while none has finished; None if some do.
        tasks: None without a readable `backlog`.
    """

    readings: tuple[ClientReading, ...] = ()
    stalled_since: float | None = None
    tasks: BacklogHistory | None = None
