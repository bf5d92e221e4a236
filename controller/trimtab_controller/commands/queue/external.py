"""Reads the BullMQ queues and backlogs that the policies name, for `trimtab queue`."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, fields, replace
from typing import Any

import redis as redis_py

from trimtab._clock import Clock
from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.queue_summary import MIN_COMPLETIONS, QueueSummary
from trimtab_common.settings import Settings
from trimtab_controller.clients.bullmq import output_of
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.snapshot import known
from trimtab_controller.observe.backlog import BacklogReader
from trimtab_controller.observe.backlog.rabbitmq.follower import STATISTICS_SECONDS
from trimtab_controller.observe.bullmq import BullMqReader
from trimtab_controller.observe.external_queue import ExternalQueue, QueueReader

BULLMQ = "BullMQ"
BACKLOG = "backlog"
READ_SECONDS = 10.0
"""The least time that all brokers together get for one reading. Each call also has its own timeout."""


@dataclass(frozen=True, slots=True)
class ExternalSummary:
    """The state of a queue that is not Trimtab's own. None means unknown.

    Args:
        problem: why it cannot be read; empty if it can.
        deferred: the tasks that are not due, which `backlog` leaves out.
        arrivals_per_second: like the departures, without the tasks that came and went between two readings.
        oldest_wait_seconds: how long the oldest task has waited at least.
        max_wait_seconds: how long it has waited at most.
        seconds_left: the time for the backlog at the measured departures, without later arrivals.
        stranded: the tasks that a worker took, and that no running worker holds.
        unseen_queues: the names of which the broker shows no task, worker or declaration.
    """

    policy: str
    queue: str
    kind: str
    backlog: int | None = None
    running: int | None = None
    paused: bool | None = None
    problem: str = ""
    prefetched: int | None = None
    deferred: int | None = None
    arrivals_per_second: float | None = None
    departures_per_second: float | None = None
    oldest_wait_seconds: float | None = None
    why_only_length: str = ""
    warnings: tuple[str, ...] = ()
    broker: str = "redis"
    max_wait_seconds: float | None = None
    seconds_left: float | None = None
    running_includes_prefetched: bool = False
    stranded: int | None = None
    unseen_queues: tuple[str, ...] = ()

    @property
    def has_unmeasured_tasks(self) -> bool:
        """Whether a second reading would add the rates and the wait of a backlog."""
        return self.kind != BULLMQ and bool(self.backlog) and not self.why_only_length

    @property
    def renewal_seconds(self) -> float:
        """How long the broker may repeat its figures, so that an earlier second reading would measure nothing."""
        return STATISTICS_SECONDS if self.broker == "rabbitmq" else 0.0

    def to_json(self) -> dict[str, Any]:
        """Return the fields of Trimtab's own queues too, as null."""
        return dict.fromkeys(field.name for field in fields(QueueSummary)) | asdict(self)


def name_external_queues(policy: LoadPolicy) -> dict[str, str]:
    """Return the names of a policy's external queues, by kind."""
    output = output_of(policy)
    backlog = policy.spec.backlog
    return ({BULLMQ: output.queue} if output else {}) | ({BACKLOG: ", ".join(backlog.names)} if backlog else {})


class ExternalQueues:
    """The selected external queues, each given by its policy and kind. `closing` closes their connections."""

    def __init__(
        self,
        selected: Sequence[tuple[LoadPolicy, str]],
        settings: Settings,
        redis: redis_py.Redis,
        clock: Clock,
        closing: ExitStack,
    ) -> None:
        self._selected = selected
        self._timeout_seconds = max(settings.redis_timeout_seconds, READ_SECONDS)
        self._clock = clock
        self._readers: dict[str, QueueReader] = {
            BULLMQ: BullMqReader(settings, redis, clock),
            BACKLOG: BacklogReader(settings, redis, clock, watches=False),
        }
        for reader in self._readers.values():
            closing.callback(reader.close)

    def read(self) -> list[ExternalSummary]:
        """Return the queues' summaries. One that cannot be read has a problem instead of figures."""
        summaries = []
        for kind, reader in self._readers.items():
            policies = [policy for policy, its_kind in self._selected if its_kind == kind]
            reader.start(policies, self._clock.time(), measures_flow=kind == BACKLOG)
            queues = reader.results(policies, Deadline.after(self._timeout_seconds, self._clock))
            summaries += [_summarize(policy, kind, queues[policy.key]) for policy in policies]
        return summaries


def _summarize(policy: LoadPolicy, kind: str, queue: ExternalQueue) -> ExternalSummary:
    """Convert one reading."""
    name = name_external_queues(policy)[kind]
    summary = ExternalSummary(policy.key, name, kind)
    if kind == BACKLOG and policy.spec.backlog is not None:
        summary = replace(summary, kind=policy.spec.backlog.kind, broker=policy.spec.backlog.broker)
    jobs = known(queue.jobs)
    if jobs is None:
        return replace(summary, problem=str(queue.problem))
    backlog = jobs.depth + (queue.paused_jobs or 0)
    summary = replace(summary, backlog=backlog, running=jobs.in_flight, paused=queue.paused_jobs is not None)
    if queue.backlog is None:
        return summary
    return replace(_with_details(summary, queue.backlog), warnings=tuple(queue.warnings.values()))


def _with_details(summary: ExternalSummary, view: BacklogView) -> ExternalSummary:
    """Add what the broker shows of a backlog besides its size."""
    summary = replace(
        summary,
        running=view.running,
        prefetched=view.prefetched,
        deferred=view.scheduled,
        oldest_wait_seconds=view.oldest_wait_seconds,
        max_wait_seconds=view.max_wait_seconds,
        why_only_length=view.why_only_length,
        running_includes_prefetched=view.running_includes_prefetched,
        stranded=view.stranded,
        unseen_queues=view.unseen_queues,
    )
    if view.flow is None or view.arrived is None or not view.flow.seconds:
        return summary
    departures_per_second = view.flow.departed / view.flow.seconds
    return replace(
        summary,
        arrivals_per_second=view.arrived / view.flow.seconds,
        departures_per_second=departures_per_second,
        seconds_left=view.waiting / departures_per_second if view.flow.departed >= MIN_COMPLETIONS else None,
    )
