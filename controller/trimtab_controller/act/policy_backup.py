"""Back up the policies in force to Redis, so that a restart can use the last good version of an invalid file.

Redis outlives the pod and needs no extra RBAC. One key holds all policies, because an unreadable file does not reveal
which ones it held. A backup is validated again, and used only for files that exist and are invalid.
"""

from typing import Any

import redis

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.errors import DependencyError
from trimtab_common.policy.load import deserialize_policies, serialize_policies
from trimtab_common.policy.store import PolicyStore
from trimtab_controller.clients.redis import redis_errors

MAX_BYTES = 4 << 20
REWRITE_SECONDS = 300.0
"""An unchanged backup is written again after this time, in case Redis has restarted empty."""


def backup_key(installation: str) -> str:
    """Return the Redis key of an installation's policy backup."""
    return f"trimtab:policies:{installation or 'default'}"


class PolicyBackup:
    """Reads the backup once at startup if it is needed, and then keeps it current.

    Args:
        installation: this installation's name, as several may share a Redis.
    """

    def __init__(self, client: redis.Redis, installation: str, clock: Clock = SYSTEM_CLOCK) -> None:
        self._clock = clock
        self._client: Any = client
        self._key = backup_key(installation)
        self._asked = False
        self._written: int | None = None
        self._written_at = 0.0

    def read(self, store: PolicyStore) -> None:
        """Load the backup into the store if a policy file is invalid. It is done once, and retried after an outage."""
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
        """Back up the policies in force, unless that was done recently or the previous backup has not been read yet."""
        state = store.current
        young = self._clock.monotonic() - self._written_at < REWRITE_SECONDS
        if (state.hash == self._written and young) or not self._asked:
            return
        try:
            with redis_errors():
                self._client.set(self._key, serialize_policies(state.loaded))
        except DependencyError:
            return
        self._written, self._written_at = state.hash, self._clock.monotonic()
