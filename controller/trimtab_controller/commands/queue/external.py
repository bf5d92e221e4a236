"""Reads the BullMQ queues and plain lists that the policies name, for `trimtab queue`."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, fields
from typing import Any

import redis as redis_py

from trimtab._clock import Clock
from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.queue_summary import QueueSummary
from trimtab_common.settings import Settings
from trimtab_controller.clients.bullmq import output_of
from trimtab_controller.model.snapshot import known
from trimtab_controller.observe.bullmq import BullMqReader
from trimtab_controller.observe.external_queue import ExternalQueue, ExternalQueueReader
from trimtab_controller.observe.plain_list import PlainListReader

BULLMQ = "BullMQ"
LIST = "list"


@dataclass(frozen=True, slots=True)
class ExternalSummary:
    """The state of a queue that is not Trimtab's own. None means unknown.

    Args:
        problem: why it cannot be read; empty if it can.
    """

    policy: str
    queue: str
    kind: str
    backlog: int | None = None
    running: int | None = None
    paused: bool | None = None
    problem: str = ""

    def to_json(self) -> dict[str, Any]:
        """Return the fields of Trimtab's own queues too, as null."""
        return dict.fromkeys(field.name for field in fields(QueueSummary)) | asdict(self)


def name_external_queues(policy: LoadPolicy) -> dict[str, str]:
    """Return the names of a policy's external queues, by kind."""
    output = output_of(policy)
    backlog = policy.spec.backlog
    return ({BULLMQ: output.queue} if output else {}) | ({LIST: ", ".join(backlog.names)} if backlog else {})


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
        self._timeout_seconds = settings.redis_timeout_seconds
        self._clock = clock
        self._readers: dict[str, ExternalQueueReader[Any]] = {
            BULLMQ: BullMqReader(settings, redis, clock),
            LIST: PlainListReader(settings, redis, clock),
        }
        for reader in self._readers.values():
            closing.callback(reader.close)

    def read(self) -> list[ExternalSummary]:
        """Return the queues' summaries. One that cannot be read has a problem instead of figures."""
        summaries = []
        for kind, reader in self._readers.items():
            policies = [policy for policy, its_kind in self._selected if its_kind == kind]
            reader.start(policies, self._clock.time(), counts_attempts=False)
            queues = reader.results(policies, Deadline.after(self._timeout_seconds, self._clock))
            summaries += [_summarize(policy, kind, queues[policy.key]) for policy in policies]
        return summaries


def _summarize(policy: LoadPolicy, kind: str, queue: ExternalQueue) -> ExternalSummary:
    """Convert one reading. A plain list has no record of the items that are being worked on."""
    name = name_external_queues(policy)[kind]
    jobs = known(queue.jobs)
    if jobs is None:
        return ExternalSummary(policy.key, name, kind, problem=str(queue.problem))
    backlog = jobs.depth + (queue.paused_jobs or 0)
    running = None if kind == LIST else jobs.in_flight
    return ExternalSummary(policy.key, name, kind, backlog, running, paused=queue.paused_jobs is not None)
