"""The cache of the published ranking, which degrades in steps when no new ranking arrives. It does no I/O.

    FRESH       the ranking is younger than its `valid_for`
    LAST_GOOD   older, but younger than `last_good_seconds`: its weights still apply
    UNIFORM     older still: the same endpoints with equal weights
    FALLBACK    no ranking was ever read: the configured fallback endpoints with equal weights
    NONE        nothing is known, and picks raise `NoEndpoints`

A ranking with a lower sequence number is rejected unless it was published later, as happens after Redis loses its data.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum
from math import inf
from threading import RLock

from trimtab.balancer.selector import Selector
from trimtab.contract import InvalidDocument, Ranking, parse_ranking


class State(StrEnum):
    """How fresh the balancer's ranking is: fresh, last_good, uniform, fallback or none."""

    FRESH = "fresh"
    LAST_GOOD = "last_good"
    UNIFORM = "uniform"
    FALLBACK = "fallback"
    NONE = "none"


class RankingCache:
    """The current ranking, from which it installs endpoints and weights in the selector.

    Args:
        policy: `namespace/name`. Documents of other policies are rejected.
        fallback: endpoints to use with equal weights until a ranking has been read.
        last_good_seconds: how long a ranking's weights apply after it was published; at least its `valid_for`.
    """

    def __init__(
        self, selector: Selector, policy: str, fallback: Sequence[str] = (), last_good_seconds: float = 600.0
    ) -> None:
        self._selector = selector
        self._policy = policy
        self._last_good_seconds = last_good_seconds
        self._lock = RLock()
        self._fallback = tuple(dict.fromkeys(fallback))
        self._published_monotonic = 0.0
        self._published_at = 0.0
        self._read_at: float | None = None
        self.ranking: Ranking | None = None
        self.fault = ""
        """Why the last document was rejected, in one line; empty if it was accepted."""
        self.state = State.FALLBACK if self._fallback else State.NONE
        self.on_change: Callable[[], None] | None = None
        """If set, it is called instead of installing anything, and installs the endpoints itself."""
        self._install()

    def offer(self, document: str | bytes | None, server_now: float) -> bool:
        """Validate a ranking document and install it if it is new. Return False and set `fault` if it is rejected.

        Args:
            document: the value of `Keys.ranking`, or None if the key is absent.
            server_now: Redis's Unix time at the read, so that the client's clock does not matter.
        """
        now = self._selector.clock()
        previous_read_at = self._read_at
        self._read_at = now
        if document is None:
            self.fault = "no ranking is published: check the policy's name, and that it has `mode: enforce`"
            return False
        try:
            ranking = parse_ranking(document)
        except (InvalidDocument, RecursionError) as error:
            self.fault = f"ranking: {error}"
            return False
        with self._lock:
            self.advance(now)
            # Clamp a timestamp from the future, which would otherwise stay the newest for ever.
            published_at = min(ranking.published_at, server_now)
            self.fault = self._rejection_reason(ranking, published_at)
            if self.fault:
                return False
            current = self.ranking
            if current is not None and ranking.seq == current.seq:
                return True
            self.ranking = ranking
            self._published_at = published_at
            age = max(0.0, server_now - ranking.published_at)
            if previous_read_at is not None:
                # It was published after the previous read, whatever the publisher's clock says.
                age = min(age, now - previous_read_at)
            # From here on its age runs on the monotonic clock: steps of the wall clock do not age it.
            self._published_monotonic = now - age
            self.state = self._state(now)
            self._install()
        return True

    def _rejection_reason(self, ranking: Ranking, published_at: float) -> str:
        """Return why a ranking is unacceptable (wrong policy, duplicate endpoint, or outdated), or "" if it is fine."""
        if ranking.policy != self._policy:
            return f"ranking: it is of policy {ranking.policy}, not {self._policy}"
        if len({row.endpoint for row in ranking.endpoints}) < len(ranking.endpoints):
            return "ranking: an endpoint is listed twice"
        current = self.ranking
        if current is None or ranking.seq >= current.seq or published_at > self._published_at:
            return ""
        return f"ranking: publish {ranking.seq} is older than {current.seq}"

    def unread_seconds(self, now: float) -> float:
        """Return the seconds since the ranking key was last read from Redis, or infinity if it never was."""
        return inf if self._read_at is None else now - self._read_at

    def advance(self, now: float) -> None:
        """Update `state` for the ranking's age, and reinstall the weights when they switch to or from uniform."""
        with self._lock:
            state = self._state(now)
            if state is not self.state:
                weights_change = State.UNIFORM in (state, self.state)
                self.state = state
                if weights_change:
                    self._install()

    def age_seconds(self, now: float) -> float | None:
        """Return the seconds since the current ranking was published, or None if there is none."""
        return None if self.ranking is None else max(0.0, now - self._published_monotonic)

    def _state(self, now: float) -> State:
        """Classify the current ranking by its age at `now`."""
        age = self.age_seconds(now)
        if self.ranking is None or age is None:
            return State.FALLBACK if self._fallback else State.NONE
        if age <= self.ranking.valid_for:
            return State.FRESH
        return State.LAST_GOOD if age <= self._last_good_seconds else State.UNIFORM

    def _install(self) -> None:
        """Install the endpoints and normalized weights for the current state in the selector."""
        if self.on_change is not None:
            self.on_change()
            return
        if self.ranking is None:
            rows = [(name, 1.0) for name in self._fallback]
        else:
            self._selector.configure_for(self.ranking)
            uniform = self.state is State.UNIFORM
            ranked = sorted(self.ranking.endpoints, key=lambda row: row.rank)
            rows = [(row.endpoint, 1.0 if uniform else row.weight) for row in ranked]
        if self.asleep:
            rows = []  # what is listed does not serve yet
        total = sum(weight for _, weight in rows) or 1.0
        utilisation = None if self.ranking is None else self.ranking.utilisation
        self._selector.install(((name, weight / total) for name, weight in rows), utilisation)

    @property
    def asleep(self) -> bool:
        """Whether the ranking says that the service is scaled to zero."""
        return self.ranking is not None and self.ranking.asleep

    def after_fork(self) -> None:
        """Reset the lock and rebuild the selector's table in a forked child, as a lost thread may have been using
        them.
        """
        self._lock = RLock()
        self._selector.after_fork()
        self._install()
