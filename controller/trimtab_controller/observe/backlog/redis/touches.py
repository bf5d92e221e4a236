"""Notice a task that came and went between two readings, with WATCH and an empty transaction."""

from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import redis as redis_py

from trimtab_controller.clients.redis import translate_redis_error
from trimtab_controller.observe.backlog.redis.broker import Broker, is_refusal, open_connection, send


class TouchWatcher:
    """One connection for each server that holds a watched list.

    Attributes:
        refusal: why Redis refused the last check; empty if it did not.
        has_seen_change: whether Redis has ever reported a change. A lost connection is none.
    """

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._connections: dict[redis_py.ConnectionPool, Any] = {}
        self._watched: frozenset[str] | None = None
        self.refusal = ""
        self.has_seen_change = False

    def check(self, keys: Iterable[str]) -> bool | None:
        """Return whether a key may have changed since the last check, and watch again. None means unknown."""
        watched = frozenset(keys)
        previous = self._watched
        self._watched = watched
        try:
            keys_by_pool = defaultdict(list)
            for key in sorted(watched):
                keys_by_pool[self._broker.pool_of(key)].append(key)
            changes = [self._renew(pool, own_keys) for pool, own_keys in keys_by_pool.items()]
        except (redis_py.RedisError, OSError) as error:
            self.close()
            self.refusal = translate_redis_error(error).message if is_refusal(error) else ""
            return None if self.refusal else True
        self.refusal = ""
        return None if previous is None else any(changes) or watched != previous

    def close(self) -> None:
        """Close the connections. The next check then reports a change."""
        while self._connections:
            self._connections.popitem()[1].disconnect()

    def _renew(self, pool: redis_py.ConnectionPool, keys: Iterable[str]) -> bool:
        """Watch one server's keys again, and return whether they have changed or were not watched."""
        is_new = pool not in self._connections
        if is_new:
            self._connections[pool] = open_connection(pool)
        watches = [("WATCH", key) for key in keys]  # a cluster refuses one command with keys of several slots
        _, transaction, *_ = send(self._connections[pool], ("MULTI",), ("EXEC",), *watches)
        self.has_seen_change |= transaction is None
        return is_new or transaction is None
