"""The base of the readers whose queues are in Redis."""

from abc import abstractmethod
from collections.abc import Iterable, Sequence
from typing import Any, override

import redis as redis_py

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.policy.base import ExternalBroker
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.clients.external_redis import ExternalClients
from trimtab_controller.clients.redis import translate_redis_error
from trimtab_controller.observe.external_queue import ExternalQueue, PerServerReader


class RedisQueueReader[Queue: ExternalBroker](PerServerReader[Queue]):
    """The reader of one kind of queue in Redis. A queue that names no server is in `redis`, the controller's own."""

    def __init__(self, settings: Settings, redis: redis_py.Redis, clock: Clock = SYSTEM_CLOCK) -> None:
        super().__init__(settings.redis_timeout_seconds, clock)
        self._clients = ExternalClients(self.system, settings, redis)

    @override
    def close(self) -> None:
        self._clients.close()

    @abstractmethod
    def _read(
        self, client: redis_py.Redis, queues: Sequence[tuple[LoadPolicy, Queue]], at: float, *, measures_flow: bool
    ) -> dict[str, ExternalQueue]:
        """Read the queues of one Redis, by policy key."""

    @override
    def _read_server(
        self, queues: Sequence[tuple[LoadPolicy, Queue]], at: float, *, measures_flow: bool
    ) -> dict[str, ExternalQueue]:
        return self._read(self._clients.get(queues[0][1]), queues, at, measures_flow=measures_flow)

    @override
    def _advise_on_outage(self, queue: Queue) -> str:
        address = f"the URL in {queue.urlFile}" if queue.urlFile else queue.url or "--redis-url"
        return f"check that Redis is running and reachable at {address}"

    def _find_error(self, policy: LoadPolicy, queue: Queue, replies: Iterable[Any]) -> ExternalQueue | None:
        """Return an unknown queue if one of its replies is an error; otherwise None."""
        error = next((reply for reply in replies if isinstance(reply, Exception)), None)
        return None if error is None else self._unreadable(policy, queue, translate_redis_error(error))
