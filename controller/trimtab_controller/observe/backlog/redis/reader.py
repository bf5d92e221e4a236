"""Read the backlogs of the policies whose broker is Redis."""

from collections.abc import Collection, Sequence

import redis as redis_py

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.errors import DependencyError, TimedOut
from trimtab_common.policy.base import Backlog
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.observe.backlog.redis.broker import Broker
from trimtab_controller.observe.backlog.redis.heartbeats import SharedListeners
from trimtab_controller.observe.backlog.redis.keys import keys_of
from trimtab_controller.observe.backlog.redis.observation import Observation
from trimtab_controller.observe.external_queue import ExternalQueue
from trimtab_controller.observe.redis_queue import RedisQueueReader


class RedisBacklogReader(RedisQueueReader[Backlog]):
    """The reader of backlogs. Redis deletes a list with its last item, so a missing key is an empty list.

    Args:
        watches: whether to keep connections open, for heartbeats and for the tasks that pass between two readings.
    """

    system = "backlog"

    def __init__(
        self, settings: Settings, redis: redis_py.Redis, clock: Clock = SYSTEM_CLOCK, *, watches: bool = True
    ) -> None:
        super().__init__(settings, redis, clock)
        self._listeners = SharedListeners() if watches else None
        self._observations: dict[tuple[str, bool], Observation] = {}
        """By policy key, and by whether it measures the flow, so that a read between ticks disturbs no tick."""

    def retain_only(self, kept: Collection[str]) -> None:
        """Forget every policy whose key is not in `kept`."""
        for key in list(self._observations):
            if key[0] not in kept:
                self._observations.pop(key).close()

    def close(self) -> None:
        """Close all connections but those of the controller's own client."""
        self.retain_only(())
        super().close()

    def _queue_of(self, policy: LoadPolicy) -> Backlog | None:
        return policy.spec.backlog

    def _describe(self, queue: Backlog) -> str:
        return f"the Redis list {', '.join(keys.main_list for keys in keys_of(queue))}"

    def _read(
        self, client: redis_py.Redis, queues: Sequence[tuple[LoadPolicy, Backlog]], at: float, *, measures_flow: bool
    ) -> dict[str, ExternalQueue]:
        if measures_flow:
            Broker(client).require_current_data()
        results = {}
        for policy, backlog in queues:
            try:
                results[policy.key] = self._observe(client, policy, backlog, measures_flow=measures_flow).read(at)
            except TimedOut:
                raise  # each further policy would wait as long
            except DependencyError as error:
                results[policy.key] = self._unreadable(policy, backlog, error)
        return results

    def _observe(
        self, client: redis_py.Redis, policy: LoadPolicy, backlog: Backlog, *, measures_flow: bool
    ) -> Observation:
        """Return a policy's observation, which starts again if the policy names other queues."""
        sleeps = policy.spec.sleeps
        observation = self._observations.get((policy.key, measures_flow))
        if observation is not None and observation.configuration == (client, backlog, sleeps):
            return observation
        if observation is not None:
            observation.close()
        listeners = self._listeners if measures_flow else None
        observation = Observation(Broker(client), backlog, listeners, measures_flow=measures_flow, sleeps=sleeps)
        self._observations[policy.key, measures_flow] = observation
        return observation
