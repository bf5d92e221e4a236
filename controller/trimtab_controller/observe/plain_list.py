"""Read the length of the plain Redis lists that policies name as their `backlog`."""

from collections.abc import Sequence

import redis as redis_py

from trimtab_common.policy.base import Backlog
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.clients.redis import redis_errors
from trimtab_controller.model.snapshot import Known, QueueView
from trimtab_controller.observe.external_queue import ExternalQueue, ExternalQueueReader


class PlainListReader(ExternalQueueReader[Backlog]):
    """The reader of plain lists. Redis deletes a list with its last item, so a missing key is an empty list."""

    system = "backlog"

    def _queue_of(self, policy: LoadPolicy) -> Backlog | None:
        return policy.spec.backlog

    def _describe(self, queue: Backlog) -> str:
        return f"the Redis list {queue.names[0]}"

    def _read(
        self,
        client: redis_py.Redis,
        queues: Sequence[tuple[LoadPolicy, Backlog]],
        at: float,  # noqa: ARG002 - a list has no delayed items
        *,
        counts_attempts: bool,  # noqa: ARG002 - nor a record of attempts
    ) -> dict[str, ExternalQueue]:
        pipeline = client.pipeline(transaction=False)
        for _, backlog in queues:
            pipeline.llen(backlog.names[0])
        with redis_errors():
            lengths = pipeline.execute(raise_on_error=False)
        results = {}
        for (policy, backlog), length in zip(queues, lengths, strict=True):
            unreadable = self._find_error(policy, backlog, [length])
            results[policy.key] = unreadable or ExternalQueue(Known(QueueView(length, 0, in_list=length)))
        return results
