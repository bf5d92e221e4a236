"""Keep one policy's backlog under observation, and say what limits the reading."""

import json
from dataclasses import replace
from math import inf

from trimtab_common.errors import Rejected
from trimtab_common.policy.base import Backlog
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.snapshot import Known, QueueView
from trimtab_controller.observe.backlog.redis.broker import Broker, is_wrong_type
from trimtab_controller.observe.backlog.redis.follower import BacklogFollower, BacklogReading, UnreadableListError
from trimtab_controller.observe.backlog.redis.heartbeats import SharedListeners
from trimtab_controller.observe.backlog.redis.keys import PLAIN, QueueKeys, describe_acl, keys_of
from trimtab_controller.observe.backlog.redis.likely_key import find_likely_key
from trimtab_controller.observe.backlog.redis.sightings import Sightings
from trimtab_controller.observe.backlog.redis.touches import TouchWatcher
from trimtab_controller.observe.external_queue import ExternalQueue

SEARCH_SECONDS = 300.0
"""How often one queue that has never been seen is looked for elsewhere. Shorter advises sooner, at Redis' cost."""
WRONG_TYPE_ADVICE = "name the list from which the workers take their tasks, or their framework, as in `rq: default`"


class Observation:
    """Everything that is kept for one policy's backlog.

    Args:
        listeners: None keeps no connection open, and so shows nothing that happens between two readings.
        measures_flow: False for the reads between ticks, which only count.
        sleeps: whether the policy needs to know of every task that has come and gone.
    """

    def __init__(
        self, broker: Broker, backlog: Backlog, listeners: SharedListeners | None, *, measures_flow: bool, sleeps: bool
    ) -> None:
        self.configuration = (broker.client, backlog, sleeps)
        self._broker = broker
        self._queues = keys_of(backlog, broker.database)
        self._names = dict(zip(self._queues, backlog.names, strict=True))
        self._names_framework = backlog.kind != PLAIN
        self._measures_flow = measures_flow
        self._follower = BacklogFollower(broker, self._queues, measures_flow=measures_flow)
        watches = listeners is not None
        self._sightings = Sightings(broker, self._queues, watches=watches)
        self._touches = TouchWatcher(broker) if watches and sleeps else None
        channels = next((queue.event_channels for queue in self._queues if queue.event_channels), ())
        self._has_heartbeats = bool(channels)
        self._listeners = listeners
        self._listener = listeners.acquire(broker, channels) if listeners and channels else None
        self._previous: BacklogView | None = None
        self._searched_at: dict[QueueKeys, float] = {}
        self._advice: dict[QueueKeys, str] = {}

    def read(self, at: float) -> ExternalQueue:
        """Read the backlog at Unix time `at`. Raises `DependencyError`."""
        reading = self._read_keys(at)
        self._sightings.update(reading.in_use, reading.lists)
        heartbeats = self._listener.read(at) if self._listener else None
        refused_heartbeats = self._listener.refusal if self._listener and heartbeats is None else ""
        view = replace(
            reading.view,
            was_touched=self._check_touches(reading),
            unseen_queues=tuple(self._names[queue] for queue in self._sightings.unseen),
            hides_running_tasks=reading.view.running is None and not (self._names_framework or self._has_heartbeats),
            why_running_unknown=self._explain_unknown_running(reading, refused_heartbeats),
        )
        self._previous = view
        warnings = {"backlog access": self._warn_refusal(reading), "backlog key": self._warn_wrong_key(at)}
        return ExternalQueue(
            Known(QueueView(view.waiting, 0, in_list=view.waiting)),
            backlog=view,
            workers=reading.workers._replace(heartbeats=heartbeats),
            warnings={subject: text for subject, text in warnings.items() if text},
        )

    def close(self) -> None:
        """Close the connections that belong to this backlog."""
        self._sightings.close()
        if self._touches is not None:
            self._touches.close()
        if self._listeners and self._listener:
            self._listeners.release(self._listener)
            self._listener = None

    def _read_keys(self, at: float) -> BacklogReading:
        """Return what the keys show. Raises `DependencyError`, with advice if a list's key holds another type."""
        try:
            return self._follower.read(at)
        except UnreadableListError as error:
            if not is_wrong_type(error.cause):
                raise error.cause from error
            advice = self._advise(error.queue, at) or WRONG_TYPE_ADVICE
            message = f"the key {json.dumps(error.queue.main_list)} is not a list; {advice}"
            raise Rejected(error.cause.system, message) from error

    def _check_touches(self, reading: BacklogReading) -> bool | None:
        """Return whether a task may have come or gone. One that a worker holds starts without touching a list."""
        if self._touches is None:
            return None
        was_touched = self._touches.check(key for keys in reading.lists.values() for key in keys)
        held = reading.view.prefetched + reading.view.scheduled
        if self._previous is not None and held < self._previous.prefetched + self._previous.scheduled:
            return True
        return was_touched

    def _explain_unknown_running(self, reading: BacklogReading, refused_heartbeats: str) -> str:
        """Return why the running tasks are unknown although the framework shows them; empty if it is not so."""
        if refused_heartbeats:
            return f"Redis refuses the subscription to Celery's heartbeats ({refused_heartbeats})"
        if reading.view.running is None and self._names_framework and not self._has_heartbeats:
            return "Redis refuses to show the running tasks"
        return ""

    def _warn_refusal(self, reading: BacklogReading) -> str:
        """Return what a wider ACL would gain, if Redis has refused a read."""
        sources = (reading, self._sightings, self._touches, self._listener)
        refusal = next((source.refusal for source in sources if source is not None and source.refusal), "")
        if not refusal:
            return ""
        acl = describe_acl(self._queues, has_eval_ro=self._broker.has_eval_ro)
        return (
            f"Redis refuses some reads of the backlog ({refusal}). Trimtab needs them to find all tasks and workers, "
            f"and to measure the rates and the wait. Add this to its Redis user: {acl}"
        )

    def _warn_wrong_key(self, at: float) -> str:
        """Return where the tasks of the unseen queues probably are. A tick searches for one queue at most."""
        unseen = self._sightings.unseen
        if unseen:
            self._advise(min(unseen, key=lambda queue: self._searched_at.get(queue, -inf)), at)
        advised = [queue for queue in unseen if self._advice.get(queue)]
        return "; ".join(f"{queue.main_list} is empty, but {self._advice[queue]}" for queue in advised)

    def _advise(self, queue: QueueKeys, at: float) -> str:
        """Return the advice on a queue's key, from a new search if one is due."""
        if self._measures_flow and at - self._searched_at.get(queue, -inf) >= SEARCH_SECONDS:
            self._searched_at[queue] = at
            self._advice[queue] = find_likely_key(self._broker, queue)
        return self._advice.get(queue, "")
