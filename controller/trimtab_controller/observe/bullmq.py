"""Read the jobs in the BullMQ queues whose limit Trimtab sets. The keys are those of BullMQ 5.9 to 6."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from functools import partial
from importlib.resources import files
from typing import Any, NamedTuple

import redis as redis_py

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import BackgroundCall, Deadline
from trimtab_common.errors import DependencyError, as_dependency_error
from trimtab_common.policy.base import Output
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.clients.bullmq import SYSTEM, BullMqClients, output_of, queue_name
from trimtab_controller.clients.redis import redis_errors, translate_redis_error
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import Attempts, Known, QueueView, Reading, Unknown, known
from trimtab_controller.model.state import retain_only

DELAY_SCORES_PER_SECOND = 1000 * 0x1000
"""A delayed job's score is its due time in milliseconds, followed by a counter of 12 bits."""
MAX_EVENTS = 5000
"""The most events that are counted in one tick. More covers faster queues, but blocks their Redis for longer."""
COMMANDS_PER_QUEUE = 6
SCRIPT = files(__package__).joinpath("bullmq_attempts.lua").read_text(encoding="utf-8")

_Queues = Sequence[tuple[LoadPolicy, Output]]


class ExternalQueue(NamedTuple):
    """One BullMQ queue's jobs, the totals of its attempts if the limit is adaptive, and what could not be read."""

    jobs: Reading[QueueView]
    attempts: Attempts | None = None
    problem: Problem | None = None

    def added_to(self, own: Reading[QueueView]) -> Reading[QueueView]:
        """Return Trimtab's own queue with these jobs added. Both have the same limit."""
        queue = known(own)
        jobs = known(self.jobs)
        if queue is None or jobs is None:
            return own if queue is None else self.jobs
        return Known(replace(queue, depth=queue.depth + jobs.depth, in_flight=queue.in_flight + jobs.in_flight))


class _Cursor(NamedTuple):
    """How far a queue's events have been counted."""

    output: Output
    event_id: str
    attempts: Attempts


class BullMqReader:
    """The reader of BullMQ's queues. Each Redis is read in its own thread, so one that hangs delays no other."""

    def __init__(self, settings: Settings, redis: redis_py.Redis, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clients = BullMqClients(settings, redis)
        self._clock = clock
        self._timeout_seconds = settings.redis_timeout_seconds
        self._calls: dict[str, BackgroundCall[dict[str, ExternalQueue]]] = {}
        self._cursors: dict[str, _Cursor] = {}

    def start(self, policies: Iterable[LoadPolicy], at: float, *, counts_attempts: bool = True) -> None:
        """Begin to read these policies' queues at Unix time `at`."""
        for server, queues in _by_server(policies).items():
            call = self._calls.setdefault(server, BackgroundCall(SYSTEM, self._clock))
            call.start(partial(self._read, queues, at, counts_attempts=counts_attempts))

    def results(self, policies: Iterable[LoadPolicy], deadline: Deadline) -> dict[str, ExternalQueue]:
        """Return what `start` has read for the same policies, by policy key. A failure makes a queue unknown."""
        results: dict[str, ExternalQueue] = {}
        for server, queues in _by_server(policies).items():
            try:
                results |= self._calls[server].result(deadline)
            except Exception as error:  # noqa: BLE001 - one server's failure must not affect the others
                failure = as_dependency_error(SYSTEM, error)
                results |= {policy.key: _unreadable(policy, output, failure) for policy, output in queues}
        return results

    def with_waiting_jobs(self, policies: Sequence[LoadPolicy]) -> set[str]:
        """Return the keys of the policies whose queue has a waiting job. The next tick reports a failure."""
        self.start(policies, self._clock.time(), counts_attempts=False)
        queues = self.results(policies, Deadline.after(self._timeout_seconds, self._clock))
        return {key for key, queue in queues.items() if (jobs := known(queue.jobs)) is not None and jobs.depth}

    def retain_only(self, kept: Collection[str]) -> None:
        """Forget every policy whose key is not in `kept`."""
        retain_only(kept, self._cursors)

    def close(self) -> None:
        """Close the connections to other servers than the controller's own Redis."""
        self._clients.close()

    def _read(self, queues: _Queues, at: float, *, counts_attempts: bool) -> dict[str, ExternalQueue]:
        """Read the queues of one Redis."""
        client = self._clients.get(queues[0][1])
        pipeline = client.pipeline(transaction=False)
        for _, output in queues:
            _add_reads(pipeline, queue_name(output), at)
        with redis_errors():
            replies = pipeline.execute(raise_on_error=False)
        results = {}
        for index, (policy, output) in enumerate(queues):
            queue = _parse(policy, output, replies[index * COMMANDS_PER_QUEUE : (index + 1) * COMMANDS_PER_QUEUE])
            is_adaptive = policy.spec.concurrency is not None and policy.spec.concurrency.adaptive
            if counts_attempts and is_adaptive and queue.problem is None:
                try:
                    queue = queue._replace(attempts=self._count_attempts(client, policy.key, output, at))
                except DependencyError as error:
                    why = f"cannot read {queue_name(output)}:events, so failed jobs end no trial: {error.message}"
                    queue = queue._replace(problem=Problem(SYSTEM, why, policy=policy.key))
            results[policy.key] = queue
        return results

    def _count_attempts(self, client: Any, key: str, output: Output, at: float) -> Attempts:
        """Add a queue's new events to its totals. They start again if some events were left out."""
        cursor = self._cursors.get(key)
        if cursor is None or cursor.output != output:
            cursor = _Cursor(output, "", Attempts(at))
        with redis_errors():
            reply = client.eval(SCRIPT, 1, f"{queue_name(output)}:events", cursor.event_id, MAX_EVENTS)
        event_id, succeeded, failed, is_complete = reply
        before = cursor.attempts
        attempts = Attempts(at)
        if is_complete:
            attempts = Attempts(before.since, before.succeeded + succeeded, before.failed + failed)
        self._cursors[key] = _Cursor(output, event_id, attempts)
        return attempts


def _by_server(policies: Iterable[LoadPolicy]) -> dict[str, _Queues]:
    """Group the policies that have a BullMQ queue by how they name its Redis."""
    groups = defaultdict[str, list[tuple[LoadPolicy, Output]]](list)
    for policy in policies:
        if (output := output_of(policy)) is not None:
            groups[output.url or output.urlFile or ""].append((policy, output))
    return dict(groups)


def _add_reads(pipeline: Any, queue: str, at: float) -> None:
    """Add one queue's commands, in the order in which a job moves, so that a job that moves meanwhile is not missed."""
    pipeline.hexists(f"{queue}:meta", "paused")
    # Only a worker moves a job that is due to the waiting ones, and the workers may have stopped with the servers.
    pipeline.zcount(f"{queue}:delayed", "-inf", int(at * DELAY_SCORES_PER_SECOND))
    pipeline.zcard(f"{queue}:prioritized")
    pipeline.llen(f"{queue}:wait")
    pipeline.lindex(f"{queue}:wait", -1)
    pipeline.llen(f"{queue}:active")


def _parse(policy: LoadPolicy, output: Output, replies: Sequence[Any]) -> ExternalQueue:
    """Convert one queue's replies. The waiting jobs of a paused queue are no demand."""
    for reply in replies:
        if isinstance(reply, Exception):
            return _unreadable(policy, output, translate_redis_error(reply))
    is_paused, due, prioritized, waiting, next_id, active = replies
    has_marker = next_id is not None and next_id[:2] in {"0:", b"0:"}  # BullMQ 4 has left it, and it is no job
    return ExternalQueue(Known(QueueView(0 if is_paused else due + prioritized + waiting - has_marker, active)))


def _unreadable(policy: LoadPolicy, output: Output, error: DependencyError) -> ExternalQueue:
    """Return a queue that is unknown because of an error."""
    why = f"cannot read {queue_name(output)}: {error.message}"
    return ExternalQueue(Unknown(f"{SYSTEM}: {why}"), problem=Problem(SYSTEM, why, policy=policy.key))
