"""The policies in force, kept in Redis: a restart goes on with the last good version of one that is faulty by then.

In Redis, as every installation has it, it outlives pod and node, and it needs no right to write to the cluster. One key, away from
those of the policies, since a file that cannot be read does not tell which policies it held. What comes back is validated anew, and
counts only for policies whose file is there and has a fault.
"""

from __future__ import annotations

from typing import Any

import redis

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_controller.clients.redis import redis_errors
from trimtab_controller.errors import DependencyError
from trimtab_controller.policy.load import deserialize_policies, serialize_policies
from trimtab_controller.policy.store import PolicyStore

MAX_BYTES = 4 << 20
AGAIN_SECONDS = 300.0
"""After which it is written again: Redis may have restarted empty."""


def key_of(installation: str) -> str:
    """The key of one installation."""
    return f"trimtab:policies:{installation or 'default'}"


class LastGood:
    """Reads the key once, if there is need, and keeps it up to date.

    Args:
        installation: this installation's name, as several may share a Redis.
    """

    def __init__(self, client: redis.Redis, installation: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._client: Any = client
        self._key = key_of(installation)
        self._asked = False
        self._written: int | None = None
        self._written_at = 0.0

    def read(self, store: PolicyStore) -> None:
        """Tell the store what was in force before this process, if something is faulty. An outage leaves it for later."""
        if self._asked:
            return
        if store.current.faults:
            try:
                with redis_errors():
                    store.recall(deserialize_policies(self._client.getrange(self._key, 0, MAX_BYTES)))
            except DependencyError:
                return
        self._asked = True

    def write(self, store: PolicyStore) -> None:
        """Keep what is in force now, unless it was kept lately, or what was kept is still to be read."""
        state = store.current
        young = self._clock.monotonic() - self._written_at < AGAIN_SECONDS
        if (state.hash == self._written and young) or not self._asked:
            return
        try:
            with redis_errors():
                self._client.set(self._key, serialize_policies(state.loaded))
        except DependencyError:
            return
        self._written, self._written_at = state.hash, self._clock.monotonic()
