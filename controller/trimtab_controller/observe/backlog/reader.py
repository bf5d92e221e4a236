"""Pass each policy's backlog to the reader of its broker."""

from collections.abc import Collection, Iterable
from typing import override

import redis as redis_py

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.observe.backlog.rabbitmq.reader import RabbitMqBacklogReader
from trimtab_controller.observe.backlog.redis.reader import RedisBacklogReader
from trimtab_controller.observe.external_queue import ExternalQueue, QueueReader


class BacklogReader(QueueReader):
    """The reader of backlogs on any broker. All brokers are read at the same time.

    Args:
        redis: the broker of the backlogs that name none.
        watches: whether to look for signs of work in the backlogs of policies that sleep.
    """

    def __init__(
        self, settings: Settings, redis: redis_py.Redis, clock: Clock = SYSTEM_CLOCK, *, watches: bool = True
    ) -> None:
        super().__init__(settings.redis_timeout_seconds, clock)
        self._readers: dict[str, QueueReader] = {
            "redis": RedisBacklogReader(settings, redis, clock, watches=watches),
            "rabbitmq": RabbitMqBacklogReader(self._patience_seconds, clock),
        }

    @override
    def start(self, policies: Iterable[LoadPolicy], at: float, *, measures_flow: bool = True) -> None:
        for reader, its_policies in self._by_reader(policies).items():
            reader.start(its_policies, at, measures_flow=measures_flow)

    @override
    def results(self, policies: Iterable[LoadPolicy], deadline: Deadline) -> dict[str, ExternalQueue]:
        results: dict[str, ExternalQueue] = {}
        for reader, its_policies in self._by_reader(policies).items():
            results |= reader.results(its_policies, deadline)
        return results

    @override
    def retain_only(self, kept: Collection[str]) -> None:
        for reader in self._readers.values():
            reader.retain_only(kept)

    @override
    def close(self) -> None:
        for reader in self._readers.values():
            reader.close()

    def _by_reader(self, policies: Iterable[LoadPolicy]) -> dict[QueueReader, list[LoadPolicy]]:
        """Group the policies that have a backlog by the reader of its broker."""
        groups: dict[QueueReader, list[LoadPolicy]] = {reader: [] for reader in self._readers.values()}
        for policy in policies:
            if policy.spec.backlog is not None:
                groups[self._readers[policy.spec.backlog.broker]].append(policy)
        return groups
