"""Keep each policy's backlog under observation, and say what limits the reading."""

from collections.abc import Collection, Sequence
from dataclasses import replace
from math import inf

import redis as redis_py

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.errors import DependencyError, Rejected, TimedOut
from trimtab_common.policy.base import Backlog
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.snapshot import Known, QueueView
from trimtab_controller.model.worker_reports import WorkerReports
from trimtab_controller.observe.backlog.redis.broker import Broker
from trimtab_controller.observe.backlog.redis.follower import BacklogFollower, Read, Tally, UnreadableListError
from trimtab_controller.observe.backlog.redis.heartbeats import HeartbeatListener
from trimtab_controller.observe.backlog.redis.keys import QueueKeys, describe_acl, keys_of
from trimtab_controller.observe.backlog.redis.likely_key import find_likely_key
from trimtab_controller.observe.backlog.redis.touches import TouchWatcher
from trimtab_controller.observe.external_queue import ExternalQueue
from trimtab_controller.observe.redis_queue import RedisQueueReader

SEARCH_SECONDS = 300.0
"""How often one queue that has never had a task is looked for elsewhere. Shorter advises sooner, at Redis' cost."""


class _Observation:
    """Everything that is kept for one policy's backlog.

    Args:
        measures_flow: False for the reads between ticks, which only count.
        watches: whether to look for the signs of work that a sleep needs.
    """

    def __init__(self, client: redis_py.Redis, backlog: Backlog, *, measures_flow: bool, watches: bool) -> None:
        self.configuration = (client, backlog, watches)
        self._broker = Broker(client)
        self._queues = keys_of(backlog, self._broker.database)
        self._measures_flow = measures_flow
        self._follower = BacklogFollower(self._broker, self._queues, measures_flow=measures_flow)
        channel = next((queue.heartbeat_channel for queue in self._queues if queue.heartbeat_channel), "")
        self._touches = TouchWatcher(self._broker) if watches else None
        self._heartbeats = HeartbeatListener(self._broker, channel) if watches and channel else None
        self._previous: BacklogView | None = None
        self._searched_at = dict.fromkeys(self._queues, -inf)
        """For each queue that has never had a task."""
        self._advice: dict[QueueKeys, str] = {}

    def read(self, at: float) -> ExternalQueue:
        """Read the backlog at Unix time `at`. Raises `DependencyError`."""
        try:
            view, tally = self._follower.read(at)
        except UnreadableListError as error:
            is_wrong_type = isinstance(error.cause, Rejected)
            if is_wrong_type and (advice := self._advise(error.queue, at)):
                raise Rejected(error.cause.system, f"{error.cause.message}; {advice}") from error
            raise error.cause from error
        view = replace(view, was_touched=self._check_touches(view, tally))
        self._previous = view
        heartbeats = self._heartbeats.read(at) if self._heartbeats else None
        warnings = {"backlog access": self._warn_refusal(tally), "backlog key": self._warn_wrong_key(tally, at)}
        return ExternalQueue(
            Known(QueueView(view.waiting, 0, in_list=view.waiting)),
            backlog=view,
            workers=WorkerReports(heartbeats),
            warnings={subject: text for subject, text in warnings.items() if text},
        )

    def close(self) -> None:
        """Close the connections that belong to this backlog."""
        for listener in (self._touches, self._heartbeats):
            if listener is not None:
                listener.close()

    def _check_touches(self, view: BacklogView, tally: Tally) -> bool | None:
        """Return whether a task may have come or gone. One that a worker holds starts without touching a list."""
        if self._touches is None:
            return None
        readable = [key for queue in self._queues for key in queue.lists if (Read.SIZE, key) in tally.replies]
        was_touched = self._touches.check(readable)
        previous = self._previous
        if previous is not None and view.prefetched + view.scheduled < previous.prefetched + previous.scheduled:
            return True
        return was_touched

    def _warn_refusal(self, tally: Tally) -> str:
        """Return what a wider ACL would gain, if Redis has refused a read."""
        listeners = [listener for listener in (self._touches, self._heartbeats) if listener is not None]
        refusals = [self._follower.find_refusal(tally), *(listener.refusal for listener in listeners)]
        if not any(refusals):
            return ""
        acl = describe_acl(self._queues, sleeps=bool(listeners), has_eval_ro=self._broker.has_eval_ro)
        return (
            f"Redis refuses some reads of the backlog ({next(filter(None, refusals))}). Trimtab needs them to count "
            f"the tasks beside the list, and to measure the rates and the wait. Add this to its Redis user: {acl}"
        )

    def _warn_wrong_key(self, tally: Tally, at: float) -> str:
        """Return where the tasks probably are, if a queue has never had any. A tick searches for one queue at most."""
        for queue in list(self._searched_at):
            own_keys = (*queue.lists, queue.scheduled_set, queue.running_set, queue.delayed_hash, queue.unfinished_hash)
            if any(map(tally.size, own_keys)):
                del self._searched_at[queue]
                self._advice.pop(queue, None)
        if self._searched_at:
            self._advise(min(self._searched_at, key=self._searched_at.__getitem__), at)
        return "; ".join(f"{queue.main_list} is empty, but {text}" for queue, text in self._advice.items() if text)

    def _advise(self, queue: QueueKeys, at: float) -> str:
        """Return the advice on a queue's key, from a new search if one is due."""
        if self._measures_flow and at - self._searched_at.get(queue, -inf) >= SEARCH_SECONDS:
            self._searched_at[queue] = at
            self._advice[queue] = find_likely_key(self._broker, queue)
        return self._advice.get(queue, "")


class RedisBacklogReader(RedisQueueReader[Backlog]):
    """The reader of backlogs. Redis deletes a list with its last item, so a missing key is an empty list.

    Args:
        watches: whether to look for signs of work in the backlogs of policies that sleep.
    """

    system = "backlog"

    def __init__(
        self, settings: Settings, redis: redis_py.Redis, clock: Clock = SYSTEM_CLOCK, *, watches: bool = True
    ) -> None:
        super().__init__(settings, redis, clock)
        self._watches = watches
        self._observations: dict[tuple[str, bool], _Observation] = {}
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
    ) -> _Observation:
        """Return a policy's observation, which starts again if the policy names other queues."""
        watches = self._watches and measures_flow and policy.spec.sleeps
        observation = self._observations.get((policy.key, measures_flow))
        if observation is not None and observation.configuration == (client, backlog, watches):
            return observation
        if observation is not None:
            observation.close()
        observation = _Observation(client, backlog, measures_flow=measures_flow, watches=watches)
        self._observations[policy.key, measures_flow] = observation
        return observation
