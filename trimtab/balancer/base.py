"""The public calls that both forms share. None of them touches Redis, and none waits but the first one in a process that has nothing new to go by."""

from __future__ import annotations

import logging
import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from threading import Lock
from weakref import WeakMethod, WeakSet

from trimtab._pickling import PickledByArguments
from trimtab.balancer import uwsgi
from trimtab.balancer.ranking_cache import RankingCache, State
from trimtab.balancer.retries import RetryBudget
from trimtab.balancer.selector import Selector
from trimtab.balancer.session import Session
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import ServerWaiters
from trimtab.contract import Keys
from trimtab.errors import NoEndpoints

log = logging.getLogger("trimtab.balancer")
UNREAD_SECONDS = 5.0
"""Whoever reads the ranking gives a sign of life several times a second; after so long without one, nobody does."""


@dataclass(frozen=True, slots=True)
class Status:
    """What a balancer knows, for health pages and logs.

    Attributes:
        state: fresh, last_good, uniform, fallback or none. Never fresh while the ranking is not read.
        seq: number of the publish in use; None without one.
        age_seconds: since that publish; None without one.
        endpoints: best first.
        serving: those that requests go to: with weight, or all when none has any.
        in_flight: this process's own requests by endpoint, each as its cost, those at zero left out.
        clients: clients that shared their counts at the last heartbeat, this one included; 0 before it. Without requests there is none.
        fault: why the newest document, or Redis, was of no use; empty while all is well.
        asleep: whether there is no server because nobody asked for one, and there will be one for who waits.
        wake_seconds: how long that takes, by the last times; None when that is not known, or it does not sleep.
    """

    state: State
    seq: int | None
    age_seconds: float | None
    endpoints: tuple[str, ...]
    serving: tuple[str, ...]
    in_flight: dict[str, float]
    clients: int
    fault: str
    asleep: bool = False
    wake_seconds: float | None = None


class BalancerBase(PickledByArguments):
    """What `Balancer` and `AsyncBalancer` have in common; see there."""

    def __init__(
        self, policy: str, *, fallback: Sequence[str], choices: int, share_inflight: bool, last_good_seconds: float
    ) -> None:
        if isinstance(fallback, str):
            raise TypeError("fallback is a string; give a list of endpoints")
        if policy.count("/") != 1 or not all(policy.split("/")):
            raise ValueError(f"policy is {policy!r}; it must be 'namespace/name', as in the policy's metadata")
        self.policy = policy
        self._core = Selector(choices=choices)
        self._feed = RankingCache(self._core, policy, fallback, last_good_seconds)
        self._session = self._new_session(Keys(policy), share=share_inflight)
        self._pid = os.getpid()
        self._needs_start = self._warned = False
        _balancers.add(self)

    def pick(self, *, exclude: Collection[str] = (), key: str | None = None, cost: float = 1) -> Ticket:
        """Choose an endpoint for one request and count the request on it until the ticket is released.

        Takes microseconds, never waits for Redis or the network.

        Args:
            exclude: endpoints not to use, for retries: those that failed this request already.
            key: what requests share that belong together, such as a chat's id. They stay at one endpoint, which has their prefix in its cache, until it
                has a quarter more than its share in flight, fails or leaves. Clients agree on it without talking. None or empty: any endpoint.
            cost: how much work this is, where 1 is a usual request: its tokens ÷ the usual number, for example. It counts as so many in flight.

        Raises:
            NoEndpoints: none is known, or all are excluded.
            ValueError: `cost` is not a finite number above 0.
        """
        if self._needs_start:
            self._ensure_syncing()
        try:
            return self._core.take(exclude, key, cost)
        except NoEndpoints as error:
            raise self._with_cause(error) from None

    def best(self) -> str:
        """The endpoint with the best rank. For a look, not for traffic: when all clients take the best, it is soon the worst.

        Raises:
            NoEndpoints: none is known.
        """
        if self._needs_start:
            self._ensure_syncing()
        try:
            return self._core.best()
        except NoEndpoints as error:
            raise self._with_cause(error) from None

    def record(self, endpoint: str, seconds: float, ok: bool | None = True) -> None:
        """Teach the balancer of a request that it did not see, such as one sent to `best()`.

        Args:
            endpoint: as published; one that is not known is ignored.
            seconds: how long the request took, 0 or more, finite.
            ok: whether the endpoint served it; None when it was given up.

        Raises:
            ValueError: `seconds` is negative, infinite or NaN.
        """
        self._core.record(endpoint, seconds, ok)

    def status(self) -> Status:
        """What the balancer knows now."""
        self._ensure_syncing()
        now = self._core.clock()
        self._feed.advance(now)
        ranking, state = self._feed.ranking, self._feed.state
        stall_reason = "" if ranking is None else self._stall_reason(now)
        return Status(
            state=State.LAST_GOOD if stall_reason and state is State.FRESH else state,
            seq=None if ranking is None else ranking.seq,
            age_seconds=self._feed.age_seconds(now),
            endpoints=self._core.names(),
            serving=self._core.serving(),
            in_flight=self._core.in_flight(),
            clients=self._session.heartbeat.clients,
            fault=stall_reason or self._session.error or self._feed.fault,
            asleep=self.asleep,
            wake_seconds=ranking.wake_seconds if ranking is not None and self.asleep else None,
        )

    @property
    def asleep(self) -> bool:
        """Whether there is no server because nobody asked for one, and there will be one for who waits."""
        return self._feed.asleep

    @property
    def waiting(self) -> ServerWaiters:
        """Those who wait for a server. While there are any, Redis is told."""
        return self._core.waiting

    def ask_for_servers(self) -> None:
        """Tell Trimtab that somebody waits for a server, so that it wakes a service that sleeps. Waits for nothing; may be called often."""
        self._session.request_wake()

    def lacks_servers(self) -> bool:
        """Whether there is none now, and something follows Redis that would tell of one."""
        if self._needs_start:
            self._ensure_syncing()
        return self._core.is_empty() and self._is_syncing()

    def _with_cause(self, error: NoEndpoints) -> NoEndpoints:
        """With the reason, as a traceback in a log is all that some people have."""
        if self.asleep and not error.excluded:
            self._session.request_wake()
            return NoEndpoints("the service sleeps, and is being woken: `pick(wait_seconds=300)` waits for it")
        fault = self._session.error or self._feed.fault
        return error if error.excluded or not fault else NoEndpoints(f"no endpoint is known: {fault}")

    def _ensure_syncing(self) -> None:
        """Follow Redis, if this process does not yet."""
        self._check_liveness()
        if self._needs_start:
            self._start_sync()

    def _start_sync(self) -> None:
        """Start following Redis (again, after a fork)."""
        raise NotImplementedError

    def _is_syncing(self) -> bool:
        """Whether something was started that reads the ranking."""
        raise NotImplementedError

    def _stall_reason(self, now: float) -> str:
        """Why the ranking may have changed unseen, one line; empty while it is read."""
        if not self._is_syncing():
            return "the ranking is not read: the balancer was closed, or its event loop has ended"
        silent_seconds = now - self._session.last_active_at
        if silent_seconds < UNREAD_SECONDS:
            return ""
        reason = (
            uwsgi.threading_advice() or "the program leaves it no time, or its Redis client has no `socket_timeout`"
        )
        return f"the ranking has not been read for {silent_seconds:.0f} s: {reason}"

    def _check_liveness(self) -> None:
        """A few times a second while endpoints are picked: notice a fork that called none of Python's hooks, and a thread that gets no time."""
        if self._pid != os.getpid():
            with _fork_lock:
                if self._pid != os.getpid():
                    self._after_fork()
        if not self._warned and self._is_syncing() and (reason := self._stall_reason(self._core.clock())):
            self._warned = True
            log.warning("%s: requests may go to old addresses: %s", self.policy, reason)

    def _after_fork(self) -> None:
        """In the child of a fork: zero counts, its own client id, and its own connection at the first pick."""
        self._pid = os.getpid()
        self._feed.after_fork()
        old = self._session
        self._session = self._new_session(old.keys, share=old.share)

    def _new_session(self, keys: Keys, *, share: bool) -> Session:
        # The thread holds the session, and must not keep a balancer that nobody uses.
        weak_check = WeakMethod(self._check_liveness)

        def check_liveness() -> None:
            if method := weak_check():
                method()

        return Session(self._core, self._feed, keys, share=share, check_liveness=check_liveness)


def has_untried_endpoint(balancer: BalancerBase, tried: Collection[str] = ()) -> bool:
    """Whether a request that is on its way, and failed at `tried` before, could still go to another endpoint."""
    return len(balancer._core.names()) > len(tried) + 1  # noqa: SLF001 - the same module


def has_alternative(balancer: BalancerBase) -> bool:
    """Return whether more than one endpoint takes requests, so that a retry can go elsewhere."""
    return balancer._core.serving_count() > 1  # noqa: SLF001 - the same module


def retry_budget(balancer: BalancerBase) -> RetryBudget:
    """Return the budget that all integrations of this balancer share."""
    return balancer._core.retry_budget  # noqa: SLF001 - the same module


_fork_lock = Lock()
_balancers: WeakSet[BalancerBase] = WeakSet()


def _after_fork_in_child() -> None:
    global _fork_lock  # noqa: PLW0603 - a thread that is gone may have held it
    _fork_lock = Lock()
    for balancer in list(_balancers):
        balancer._after_fork()  # noqa: SLF001 - the same class


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
