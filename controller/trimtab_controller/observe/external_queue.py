"""Read the queues that a service already had, and add them to Trimtab's own. Each kind of queue is one subclass."""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import ClassVar, NamedTuple, override

from trimtab._clock import Clock
from trimtab_common.deadline import BackgroundCall, Deadline
from trimtab_common.errors import DependencyError, TimedOut, Unreachable, as_dependency_error
from trimtab_common.policy.base import ExternalBroker
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import Attempts, Known, NotAsked, QueueView, Reading, Unknown, known
from trimtab_controller.model.state import read_only
from trimtab_controller.model.worker_reports import WorkerReports


class ExternalQueue(NamedTuple):
    """One queue's jobs, the totals of its attempts if the limit is adaptive, and what could not be read.

    Args:
        paused_jobs: the jobs that wait in a paused queue, which `jobs` leaves out; None unless it is paused.
        backlog: the details of a `backlog` that could be read.
        workers: what its broker shows of the workers.
        warnings: what limits the reading without being a failure, by subject.
    """

    jobs: Reading[QueueView]
    attempts: Attempts | None = None
    problem: Problem | None = None
    paused_jobs: int | None = None
    backlog: BacklogView | None = None
    workers: WorkerReports = WorkerReports()
    warnings: Mapping[str, str] = read_only({})

    def added_to(self, own: Reading[QueueView]) -> Reading[QueueView]:
        """Return the policy's other queues with these jobs added. The sum is unknown if any part is."""
        queue = known(own)
        jobs = known(self.jobs)
        if queue is None or jobs is None:
            return self.jobs if isinstance(own, Known | NotAsked) else own
        return Known(
            replace(
                queue,
                depth=queue.depth + jobs.depth,
                in_flight=queue.in_flight + jobs.in_flight,
                in_list=queue.in_list + jobs.in_list,
            )
        )


class QueueReader(ABC):
    """What a tick needs of a reader of external queues, whatever their broker.

    Args:
        patience_seconds: how long `with_waiting_jobs` waits.
    """

    def __init__(self, patience_seconds: float, clock: Clock) -> None:
        self._patience_seconds = patience_seconds
        self._clock = clock

    @abstractmethod
    def start(self, policies: Iterable[LoadPolicy], at: float, *, measures_flow: bool = True) -> None:
        """Begin to read these policies' queues at Unix time `at`.

        Args:
            measures_flow: False only counts the jobs, and leaves alone what is measured from one tick to the next.
        """

    @abstractmethod
    def results(self, policies: Iterable[LoadPolicy], deadline: Deadline) -> dict[str, ExternalQueue]:
        """Return what `start` has read for the same policies, by policy key. A failure makes a queue unknown."""

    @abstractmethod
    def retain_only(self, kept: Collection[str]) -> None:
        """Forget every policy whose key is not in `kept`."""

    @abstractmethod
    def close(self) -> None:
        """Close the reader's own connections."""

    def with_waiting_jobs(self, policies: Sequence[LoadPolicy]) -> set[str]:
        """Return the keys of the policies whose queue has a waiting job. The next tick reports a failure."""
        self.start(policies, self._clock.time(), measures_flow=False)
        queues = self.results(policies, Deadline.after(self._patience_seconds, self._clock))
        return {key for key, queue in queues.items() if (jobs := known(queue.jobs)) is not None and jobs.depth}


class PerServerReader[Queue: ExternalBroker](QueueReader):
    """The reader of one kind of queue. Each server is read in its own thread, so one that hangs delays no other."""

    system: ClassVar[str]

    def __init__(self, patience_seconds: float, clock: Clock) -> None:
        super().__init__(patience_seconds, clock)
        self._calls: dict[Hashable, BackgroundCall[dict[str, ExternalQueue]]] = {}

    @override
    def start(self, policies: Iterable[LoadPolicy], at: float, *, measures_flow: bool = True) -> None:
        for server, queues in self._by_server(policies).items():
            read = partial(self._read_server, queues, at, measures_flow=measures_flow)
            self._calls.setdefault(server, BackgroundCall(self.system, self._clock)).start(read)

    @override
    def results(self, policies: Iterable[LoadPolicy], deadline: Deadline) -> dict[str, ExternalQueue]:
        results: dict[str, ExternalQueue] = {}
        for server, queues in self._by_server(policies).items():
            try:
                results |= self._calls[server].result(deadline)
            except Exception as error:  # noqa: BLE001 - one server's failure must not affect the others
                failure = as_dependency_error(self.system, error)
                results |= {policy.key: self._unreadable(policy, queue, failure) for policy, queue in queues}
        return results

    @abstractmethod
    def _queue_of(self, policy: LoadPolicy) -> Queue | None:
        """Return the section that names a policy's queue of this kind, if it has one."""

    @abstractmethod
    def _describe(self, queue: Queue) -> str:
        """Return a queue's kind and name for messages."""

    @abstractmethod
    def _read_server(
        self, queues: Sequence[tuple[LoadPolicy, Queue]], at: float, *, measures_flow: bool
    ) -> dict[str, ExternalQueue]:
        """Read the queues of one server, by policy key."""

    @abstractmethod
    def _advise_on_outage(self, queue: Queue) -> str:
        """Return what to check if a queue's server does not answer."""

    def _server_of(self, queue: Queue) -> Hashable:
        """Return a value that is equal for the queues that can share a connection."""
        return queue.url or queue.urlFile

    def _by_server(self, policies: Iterable[LoadPolicy]) -> dict[Hashable, list[tuple[LoadPolicy, Queue]]]:
        """Group the policies that have a queue of this kind by how they name its server."""
        groups: defaultdict[Hashable, list[tuple[LoadPolicy, Queue]]] = defaultdict(list)
        for policy in policies:
            if (queue := self._queue_of(policy)) is not None:
                groups[self._server_of(queue)].append((policy, queue))
        return groups

    def _unreadable(self, policy: LoadPolicy, queue: Queue, error: DependencyError) -> ExternalQueue:
        """Return a queue that is unknown because of an error."""
        why = f"cannot read {self._describe(queue)}: {error.message}"
        if isinstance(error, Unreachable | TimedOut):
            why = f"{why.removesuffix('.')}; {self._advise_on_outage(queue)}"
        return ExternalQueue(Unknown(why), problem=Problem(self.system, why, policy=policy.key))
