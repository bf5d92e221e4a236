"""The public methods that `Balancer` and `AsyncBalancer` share. None of them calls Redis."""

import logging
import os
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from threading import Lock
from weakref import WeakMethod, WeakSet

from trimtab._outage_log import OutageLog
from trimtab._pickling import PickledByArguments
from trimtab.balancer import uwsgi
from trimtab.balancer.prompt import Prompt, PromptSource
from trimtab.balancer.ranking_cache import RankingCache, State
from trimtab.balancer.retries import RetryBudget
from trimtab.balancer.selector import Selector
from trimtab.balancer.session import Session
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import ServerWaiters
from trimtab.contract import Keys
from trimtab.errors import NoEndpoints

log = logging.getLogger("trimtab.balancer")
RESPONSE_RECORD_WAIT_SECONDS = 0.5
"""How long a request with an unknown `previous_response_id` waits for another client to report that response."""
RESPONSE_RECORD_POLL_SECONDS = 0.01
UNREAD_SECONDS = 5.0
"""Time without background activity after which the ranking counts as unread. Normal gaps are about a second."""


@dataclass(frozen=True, slots=True)
class Status:
    """A snapshot of a balancer, for health checks and logs.

    Attributes:
        state: fresh, last_good, uniform, fallback or none. Never fresh while the ranking is not being read.
        seq: the ranking's sequence number; None without a ranking.
        age_seconds: time since the ranking was published; None without a ranking.
        endpoints: all endpoints, best first.
        serving: the endpoints that receive requests: those with weight, or all if none has any.
        in_flight: total cost of this process's requests in flight by endpoint, omitting zeros.
        clients: active clients at the last heartbeat, including this one; 0 before the first heartbeat.
        fault: the current problem with Redis or the ranking; empty if there is none.
        asleep: whether the service is scaled to zero.
        wake_seconds: the expected cold start time; None if it is unknown or the service is not scaled to zero.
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
    """The common base of `Balancer` and `AsyncBalancer`."""

    def __init__(
        self,
        policy: str,
        *,
        fallback: Sequence[str],
        choices: int,
        share_inflight: bool,
        last_good_seconds: float,
        prefix_key: str | bytes = "",
    ) -> None:
        if isinstance(fallback, str):
            raise TypeError("fallback is a string; give a list of endpoints")
        if policy.count("/") != 1 or not all(policy.split("/")):
            raise ValueError(f"policy is {policy!r}; it must be 'namespace/name', as in the policy's metadata")
        self.policy = policy
        secret = prefix_key.encode() if isinstance(prefix_key, str) else prefix_key
        self._selector = self._new_selector(choices, secret)
        self._ranking_cache = RankingCache(self._selector, policy, fallback, last_good_seconds)
        self._session = self._new_session(Keys(policy), share=share_inflight)
        self._pid = os.getpid()
        self._needs_start = False
        self._stall_log = OutageLog(log)
        _balancers.add(self)

    def pick(
        self,
        *,
        exclude: Collection[str] = (),
        key: str | None = None,
        cost: float = 1,
        prompt: PromptSource | None = None,
    ) -> Ticket:
        """Choose an endpoint for one request, and count it as in flight until the ticket is released.

        This takes microseconds, plus about 3 per kilobyte of `prompt`, and does not wait for the network.

        Args:
            exclude: endpoints to avoid, such as those that already failed this request.
            key: a session affinity key, such as a chat id. Requests with one key go to one endpoint, from all clients,
                until it fails, leaves, or exceeds its share of the load by 25%.
            cost: the request's relative size, where 1 is typical. It counts as that many requests in flight.
            prompt: for an LLM service, the request's JSON body (a dict or bytes), its list of messages, or its text.
                The request then goes where its prefix is cached, unless that server is too busy, and `key` only breaks
                ties. Other services ignore it.

        Raises:
            NoEndpoints: no endpoint is known, or all are excluded.
            ValueError: `cost` is not a finite number above 0.
        """
        if self._needs_start:
            self._ensure_syncing()
        try:
            return self._selector.take(exclude, key, cost, prompt)
        except NoEndpoints as error:
            raise self._with_cause(error) from None

    def best(self) -> str:
        """Return the top-ranked endpoint. Use `pick()` for traffic, because all clients would overload this one.

        Raises:
            NoEndpoints: none is known.
        """
        if self._needs_start:
            self._ensure_syncing()
        try:
            return self._selector.best()
        except NoEndpoints as error:
            raise self._with_cause(error) from None

    def record(self, endpoint: str, seconds: float, ok: bool | None = True) -> None:
        """Record the latency and outcome of a request that was sent without `pick()`.

        Args:
            endpoint: as published; one that is not known is ignored.
            seconds: how long the request took, 0 or more, finite.
            ok: whether the endpoint served it; None if it was abandoned.

        Raises:
            ValueError: `seconds` is negative, infinite or NaN.
        """
        self._selector.record(endpoint, seconds, ok)

    def status(self) -> Status:
        """Return a snapshot of the ranking, the in-flight counts and any current problem."""
        self._ensure_syncing()
        now = self._selector.clock()
        self._ranking_cache.advance(now)
        ranking = self._ranking_cache.ranking
        state = self._ranking_cache.state
        stall_reason = "" if ranking is None else self._stall_reason(now)
        return Status(
            state=State.LAST_GOOD if stall_reason and state is State.FRESH else state,
            seq=None if ranking is None else ranking.seq,
            age_seconds=self._ranking_cache.age_seconds(now),
            endpoints=self._selector.names(),
            serving=self._selector.serving(),
            in_flight=self._selector.in_flight(),
            clients=self._session.heartbeat.clients,
            fault=stall_reason or self._session.error or self._ranking_cache.fault,
            asleep=self.asleep,
            wake_seconds=ranking.wake_seconds if ranking is not None and self.asleep else None,
        )

    @property
    def asleep(self) -> bool:
        """Whether the service is scaled to zero, and will scale up when a client waits for it."""
        return self._ranking_cache.asleep

    @property
    def waiting(self) -> ServerWaiters:
        """The callers that are waiting for a server. While there are any, a scale-up is requested."""
        return self._selector.waiting

    def ask_for_servers(self) -> None:
        """Request a scale-up of a service that is scaled to zero. This does not block, and may be called often."""
        self._session.request_wake()

    def lacks_servers(self) -> bool:
        """Return whether there is no endpoint yet, while the background sync is running and could deliver one."""
        if self._needs_start:
            self._ensure_syncing()
        if not (self._selector.is_empty() and self._is_syncing()):
            return False
        self._session.report_activity()  # the caller is about to wait, which requests a scale-up
        return True

    def _with_cause(self, error: NoEndpoints) -> NoEndpoints:
        """Return a `NoEndpoints` whose message names the cause. If the service is scaled to zero, request a
        scale-up.
        """
        if self.asleep and not error.excluded:
            self._session.request_wake()
            return NoEndpoints("the service sleeps, and is being woken: `pick(wait_seconds=300)` waits for it")
        fault = self._session.error or self._ranking_cache.fault
        return error if error.excluded or not fault else NoEndpoints(f"no endpoint is known: {fault}")

    def _ensure_syncing(self) -> None:
        """Start the background sync with Redis if it is not running in this process."""
        self._check_liveness()
        if self._needs_start:
            self._start_sync()

    def _start_sync(self) -> None:
        """Start the background sync with Redis. Subclasses implement this."""
        raise NotImplementedError

    def _is_syncing(self) -> bool:
        """Return whether the background sync with Redis has been started. Subclasses implement this."""
        raise NotImplementedError

    def _stall_reason(self, now: float) -> str:
        """Return why the ranking is not being read from Redis, or "" if it is."""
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
        """Detect a fork that bypassed Python's hooks, and warn if the background sync has stalled."""
        if self._pid != os.getpid():
            with _fork_lock:
                if self._pid != os.getpid():
                    self._after_fork()
        if not self._is_syncing():
            return
        now = self._selector.clock()
        if reason := self._stall_reason(now):
            self._stall_log.failed("%s: requests may go to old addresses: %s", self.policy, reason, now=now)
        else:
            self._stall_log.succeeded("%s: the background sync is running again", self.policy, now=now)

    def _after_fork(self) -> None:
        """Reset the in-flight counts and the client id in a forked child."""
        self._pid = os.getpid()
        self._ranking_cache.after_fork()
        old = self._session
        self._session = self._new_session(old.keys, share=old.share)

    def _new_selector(self, choices: int, prefix_key: bytes) -> Selector:
        """Create the selector, whose clock the ranking cache and the session also read."""
        return Selector(choices=choices, prefix_key=prefix_key)

    def _new_session(self, keys: Keys, *, share: bool) -> Session:
        """Create the Redis session, with only a weak reference back to this balancer."""
        # The background thread holds the session, and must not keep an unused balancer alive.
        weak_check = WeakMethod(self._check_liveness)

        def check_liveness() -> None:
            """Run the balancer's liveness check, unless the balancer has been garbage-collected."""
            if method := weak_check():
                method()

        return Session(self._selector, self._ranking_cache, keys, share=share, check_liveness=check_liveness)


def has_untried_endpoint(balancer: BalancerBase, tried: Collection[str] = ()) -> bool:
    """Return whether another endpoint remains for a retry, besides the current one and those in `tried`."""
    return len(balancer._selector.names()) > len(tried) + 1  # noqa: SLF001 - the same module


def selector_of(balancer: BalancerBase) -> Selector:
    """Return the balancer's selector, for the integrations."""
    return balancer._selector  # noqa: SLF001 - the same module


def awaits_response_record(balancer: BalancerBase, prompt: Prompt | None) -> bool:
    """Return whether a prompt refers to a stored response that another client may be about to report.

    If so, ask the background sync to read the prefix log.
    """
    if prompt is None or not prompt.previous_response:
        return False
    session = balancer._session  # noqa: SLF001 - the same module
    is_unknown = session.selector.prefixes.server_of_response(prompt.previous_response) is None
    if not (is_unknown and session.share and not session.error and not session.prefix_log.is_rejected):
        return False
    session.expect_peer_records()
    return True


def retry_budget(balancer: BalancerBase) -> RetryBudget:
    """Return the budget that all integrations of this balancer share."""
    return balancer._selector.retry_budget  # noqa: SLF001 - the same module


_fork_lock = Lock()
_balancers: WeakSet[BalancerBase] = WeakSet()


def _after_fork_in_child() -> None:
    """Reset every live balancer in the child process after a fork."""
    global _fork_lock  # noqa: PLW0603 - a thread of the parent may have held it
    _fork_lock = Lock()
    for balancer in list(_balancers):
        balancer._after_fork()  # noqa: SLF001 - the same class


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
