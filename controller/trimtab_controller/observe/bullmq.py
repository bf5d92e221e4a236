"""Read the jobs in the BullMQ queues whose limit Trimtab sets. The keys are those of BullMQ 5.9 to 6."""

from collections.abc import Collection, Mapping, Sequence
from importlib.resources import files
from typing import Any, NamedTuple

import redis as redis_py

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.errors import DependencyError
from trimtab_common.policy.base import Output
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.clients.bullmq import SYSTEM, output_of, queue_name
from trimtab_controller.clients.redis import redis_errors
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import Attempts, Known, QueueView
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.external_queue import ExternalQueue
from trimtab_controller.observe.redis_queue import RedisQueueReader

DELAY_SCORES_PER_SECOND = 1000 * 0x1000
"""A delayed job's score is its due time in milliseconds, followed by a counter of 12 bits."""
MAX_EVENTS = 5000
"""The most events that are counted in one tick. More covers faster queues, but blocks their Redis for longer."""
MAX_REMEMBERED_JOBS = 2000
"""The jobs of a queue whose retries are remembered. Fewer save memory, but miss retries of jobs that also postpone."""
COMMANDS_PER_QUEUE = 6
SCRIPT = files(__package__).joinpath("bullmq_attempts.lua").read_text(encoding="utf-8")


class _Cursor(NamedTuple):
    """How far a queue's events have been counted.

    Args:
        retries: by job id, the retries of the jobs that last went back to the queue, oldest first.
    """

    output: Output
    event_id: str
    attempts: Attempts
    retries: dict[str, int]


class BullMqReader(RedisQueueReader[Output]):
    """The reader of BullMQ's queues."""

    system = SYSTEM

    def __init__(self, settings: Settings, redis: redis_py.Redis, clock: Clock = SYSTEM_CLOCK) -> None:
        super().__init__(settings, redis, clock)
        self._cursors: dict[str, _Cursor] = {}

    def retain_only(self, kept: Collection[str]) -> None:
        """Forget every policy whose key is not in `kept`."""
        retain_only(kept, self._cursors)

    def _queue_of(self, policy: LoadPolicy) -> Output | None:
        return output_of(policy)

    def _describe(self, queue: Output) -> str:
        return f"the BullMQ queue {queue_name(queue)}"

    def _read(
        self, client: redis_py.Redis, queues: Sequence[tuple[LoadPolicy, Output]], at: float, *, measures_flow: bool
    ) -> dict[str, ExternalQueue]:
        pipeline = client.pipeline(transaction=False)
        for _, output in queues:
            _add_reads(pipeline, queue_name(output), at)
        with redis_errors():
            replies = pipeline.execute(raise_on_error=False)
        results = {}
        for index, (policy, output) in enumerate(queues):
            own_replies = replies[index * COMMANDS_PER_QUEUE : (index + 1) * COMMANDS_PER_QUEUE]
            queue = self._find_error(policy, output, own_replies) or _parse(own_replies)
            is_adaptive = policy.spec.concurrency is not None and policy.spec.concurrency.adaptive
            if measures_flow and is_adaptive and queue.problem is None:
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
            cursor = _Cursor(output, "", Attempts(at), {})
        queue = queue_name(output)
        with redis_errors():
            reply = client.eval(SCRIPT, 1, f"{queue}:events", cursor.event_id, MAX_EVENTS, f"{queue}:")
        event_id, succeeded, failed, is_complete, returned_jobs = reply
        before = cursor.attempts
        attempts = Attempts(at)
        retries: dict[str, int] = {}
        if is_complete:
            new_retries, retries = _count_retries(returned_jobs, cursor.retries)
            failed += new_retries
            attempts = Attempts(before.since, before.succeeded + succeeded, before.failed + failed)
        self._cursors[key] = _Cursor(output, event_id, attempts, retries)
        return attempts


def _count_retries(returned_jobs: Sequence[Any], before: Mapping[str, int]) -> tuple[int, dict[str, int]]:
    """Return how many of the jobs' returns to the queue followed a failure, and the retries to remember."""
    remembered = dict(before)
    new_retries = 0
    for job_id, returns, earlier_returns, retries in returned_jobs:
        # Any return that was not seen may have been a retry, so only the retries beyond those are certainly new.
        earlier_retries = remembered.pop(job_id, earlier_returns)
        new_retries += min(max(retries - earlier_retries, 0), returns)
        remembered[job_id] = retries
    return new_retries, dict(list(remembered.items())[-MAX_REMEMBERED_JOBS:])


def _add_reads(pipeline: Any, queue: str, at: float) -> None:
    """Add one queue's commands, in the order in which a job moves, so that a job that moves meanwhile is not missed."""
    pipeline.hexists(f"{queue}:meta", "paused")
    # Only a worker moves a job that is due to the waiting ones, and the workers may have stopped with the servers.
    pipeline.zcount(f"{queue}:delayed", "-inf", int(at * DELAY_SCORES_PER_SECOND))
    pipeline.zcard(f"{queue}:prioritized")
    pipeline.llen(f"{queue}:wait")
    pipeline.lindex(f"{queue}:wait", -1)
    pipeline.llen(f"{queue}:active")


def _parse(replies: Sequence[Any]) -> ExternalQueue:
    """Convert one queue's replies. The waiting jobs of a paused queue are no demand."""
    is_paused, due, prioritized, waiting, next_id, active = replies
    has_marker = next_id is not None and next_id[:2] in {"0:", b"0:"}  # BullMQ 4 has left it, and it is no job
    depth = due + prioritized + waiting - has_marker
    if is_paused:
        return ExternalQueue(Known(QueueView(0, active)), paused_jobs=depth)
    return ExternalQueue(Known(QueueView(depth, active)))
