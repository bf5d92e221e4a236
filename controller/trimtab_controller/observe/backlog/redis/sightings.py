"""Tell an idle queue from a mistyped name. Redis deletes an empty list, so their keys look the same."""

from collections.abc import Collection, Iterable, Mapping

from trimtab_controller.observe.backlog.redis.broker import Broker
from trimtab_controller.observe.backlog.redis.keys import QueueKeys
from trimtab_controller.observe.backlog.redis.touches import TouchWatcher


class Sightings:
    """The queues that have never shown a sign of use.

    Fast workers keep a list empty at every reading, so each such queue is watched. It has its own connection, because
    a transaction does not say which key has changed.

    Args:
        watches: False relies on the readings alone.
    """

    def __init__(self, broker: Broker, queues: Iterable[QueueKeys], *, watches: bool) -> None:
        self._watchers = {queue: TouchWatcher(broker) for queue in queues}
        self._watches = watches

    @property
    def unseen(self) -> tuple[QueueKeys, ...]:
        """The queues that have never been seen."""
        return tuple(self._watchers)

    @property
    def refusal(self) -> str:
        """Why Redis refused to watch an unseen queue; empty if it did not."""
        return next((watcher.refusal for watcher in self._watchers.values() if watcher.refusal), "")

    def update(self, in_use: Collection[QueueKeys], lists: Mapping[QueueKeys, Iterable[str]]) -> None:
        """Record the queues that a reading shows `in_use`, and watch the `lists` of the others."""
        for queue, watcher in list(self._watchers.items()):
            if self._watches and queue not in in_use:
                watcher.check(lists[queue])
            if queue in in_use or watcher.has_seen_change:
                self._watchers.pop(queue).close()

    def close(self) -> None:
        """Close the connections."""
        for watcher in self._watchers.values():
            watcher.close()
