"""The records of a server's life cycle. This module is pure, and its times are monotonic.

starting   it is new, and its health route answers 503, so it gets requests only if no server is ready
ready      it gets requests according to its health
draining   it was removed or is terminating, so it gets only follow-ups
gone       it has stopped, or its time for draining is over
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from math import inf

from trimtab_gateway.engines.tasks import MAX_POLL_GAP_SECONDS, MAX_TASKS
from trimtab_gateway.profiles.profile import Profile

START_SECONDS = 120.0
"""The longest start. More idles a server whose health route is broken; less costs a slow loader one failed request."""
DRAIN_SECONDS = 3600.0
"""How long a removed server gets follow-ups. With less, long tasks would be lost."""


@dataclass(slots=True)
class Startup:
    """What a server's health route has said since the server came up.

    Attributes:
        since: when it first answered 503.
    """

    is_checked: bool = False
    is_starting: bool = False
    since: float = inf


@dataclass(slots=True)
class ServerDrain:
    """The state of a server that gets no new work.

    Attributes:
        profile: what the server was recognised as.
        is_drained: whether no client is known to need it. It stays reachable for those of other gateways.
        is_reported_idle: whether the log has said so without reservation.
    """

    deadline: float
    profile: Profile
    is_drained: bool = False
    is_reported_idle: bool = False


class PendingResults:
    """The results on one server for which clients may return. A client that stops polling is taken to have its own."""

    def __init__(self) -> None:
        self._unfetched: dict[str, tuple[float, Collection[str]]] = {}  # by each name: the expiry, and all names
        self._issued: deque[str] = deque(maxlen=MAX_TASKS)
        self._used_at = -inf

    def record_use(self, now: float) -> None:
        """Note a follow-up, or other evidence that one may come soon."""
        self._used_at = now

    def record_ids(self, ids: Collection[str], now: float) -> None:
        """Note ids that the server has issued, and that may name a task."""
        self.record_use(now)
        self._issued.extend(ids)

    def has_issued(self, key: str) -> bool:
        """Return whether an id is among the latest that the server has issued through this gateway."""
        return key in self._issued

    def record_submission(self, names: Collection[str], now: float) -> None:
        """Note a task that a client can fetch by any of these names."""
        self.record_use(now)
        self._unfetched |= dict.fromkeys(names, (now + DRAIN_SECONDS, names))
        while len(self._unfetched) > MAX_TASKS:
            del self._unfetched[next(iter(self._unfetched))]

    def record_fetch(self, name: str) -> None:
        """Note that a client has asked for the tasks of this name."""
        if name in self._unfetched:
            remaining = [task for task in self._unfetched.values() if name not in task[1]]
            self._unfetched = {key: task for task in remaining for key in task[1]}

    def are_awaited(self, now: float, *, removed_at: float) -> bool:
        """Return whether a client still polls, or has yet to ask for a task that was recent at the server's removal."""
        is_polled = now - self._used_at < MAX_POLL_GAP_SECONDS
        return is_polled or any(expiry > removed_at for expiry, _ in self._unfetched.values())
