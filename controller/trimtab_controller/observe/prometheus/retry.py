"""Retries with backoff, for Prometheus queries that have no next tick to repeat them."""

from collections.abc import Callable
from dataclasses import replace
from math import inf

from trimtab._clock import Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, DependencyError, Rejected, Throttled, TimedOut, Unreachable, drop_frames
from trimtab_common.settings import Settings
from trimtab_controller.observe.prometheus.client import SYSTEM, PartialAnswer, PrometheusServer

MIN_TIMEOUT_SECONDS = 30.0
"""The least time allowed for one query. Stores that read object storage need seconds even for a small one."""
RETRY_SECONDS = 60.0
"""How long a failing query is retried. Longer outlasts more outages, but reports a store that is down later."""
MIN_ATTEMPTS = 3
"""Attempts that are made however long they take. A store that never answered gets no more: its URL may be wrong."""
MAX_PAUSE_SECONDS = 300.0
"""The longest `Retry-After` that is waited for. A store that asks for more counts as down."""
TRANSIENT_ERRORS = (Throttled, Unreachable, TimedOut, PartialAnswer)


def connect_for_history(url: str, settings: Settings, clock: Clock) -> PrometheusServer:
    """Create a client whose instant queries may take as long as range queries, instead of a tick's few seconds."""
    timeout_seconds = max(MIN_TIMEOUT_SECONDS, settings.prometheus_timeout_seconds)
    return PrometheusServer(url, replace(settings, prometheus_timeout_seconds=timeout_seconds), clock)


class Retrier:
    """The retry policy and circuit breaker for one store.

    Args:
        deadline: no query or pause lasts beyond it.
        on_retry: called with each error after which the retrier pauses.

    Attributes:
        down: why the store counts as down, if it does. Every later call raises this error without a request.
    """

    def __init__(
        self,
        server: PrometheusServer,
        deadline: Deadline | None = None,
        on_retry: Callable[[DependencyError], object] = lambda _: None,
    ) -> None:
        self.server = server
        self.down: DependencyError | None = None
        self._clock = server.clock
        self._deadline = deadline or Deadline(inf, server.clock)
        self._on_retry = on_retry
        self._has_answered = False

    def call[A](
        self,
        request: Callable[[Deadline], A],
        shrink: Callable[[], bool] = lambda: False,
        *,
        permanent: tuple[type[DependencyError], ...] = (),
    ) -> A:
        """Make a request, and repeat it after transient errors.

        Args:
            request: sends the query, with the given time limit.
            shrink: makes the next request smaller; returns False if that is not possible.
            permanent: the kinds of error that are not worth retrying for this request.

        Raises:
            DependencyError: the last attempt's error, or the reason why the store is down.
        """
        give_up_at = self._clock.monotonic() + RETRY_SECONDS
        pauses = 0
        while True:
            try:
                return self._send(request)
            except DependencyError as error:
                if isinstance(error, TimedOut):
                    self._probe(error)  # or a store that hangs would cost a timeout for each size of the request
                if self.down is not None:
                    raise
                may_be_too_large = isinstance(error, Rejected | TimedOut) and not isinstance(error, PartialAnswer)
                if may_be_too_large and shrink():
                    continue
                if isinstance(error, permanent):
                    self._pause(error, 0.0)
                    raise
                if not self._is_worth_retrying(error, pauses + 1, give_up_at):
                    self._give_up(error)
                    raise
                if pauses:  # some stores answer a range that is too long with 429 or 502
                    shrink()
                self._pause(error, 2.0**pauses)
                pauses += 1

    def _send[A](self, request: Callable[[Deadline], A]) -> A:
        """Make a request once, or twice if the credentials were refused, since their file may have been rotated."""
        if self.down is None and self._deadline.expired():
            self.down = TimedOut(SYSTEM, f"{self.server.url}: the time for reading history is used up")
        if self.down is not None:
            raise self.down
        try:
            result = request(self._time_limit())
        except Denied:
            self.server.reload_credentials()
            result = request(self._time_limit())
        self._has_answered = True
        return result

    def _time_limit(self) -> Deadline:
        """Return the deadline of one request."""
        return Deadline.after(self._deadline.cap(max(MIN_TIMEOUT_SECONDS, self.server.timeout_seconds)), self._clock)

    def _is_worth_retrying(self, error: DependencyError, attempts: int, give_up_at: float) -> bool:
        """Return whether the error is transient, and attempts or time are left."""
        if not isinstance(error, TRANSIENT_ERRORS):
            return False
        never_connected = isinstance(error, Unreachable) and not (error.server_answered or self._has_answered)
        return attempts < MIN_ATTEMPTS or (self._clock.monotonic() < give_up_at and not never_connected)

    def _give_up(self, error: DependencyError) -> None:
        """Find out whether a failure concerns the whole store, unless the store itself rejected the query."""
        if not isinstance(error, Rejected):
            self._pause(error, 0.0)
            self._probe(error)

    def _probe(self, error: DependencyError) -> None:
        """Mark the store as down, because of `error`, unless it answers a query that reads no data."""
        try:
            self._send(lambda limit: self.server.instant_query("vector(1)", self._clock.time(), limit))
        except DependencyError:
            self.down = self.down or drop_frames(error)

    def _pause(self, error: DependencyError, backoff_seconds: float) -> None:
        """Wait for the backoff or the store's `Retry-After`; mark the store as down if there is no time for that."""
        seconds = max(backoff_seconds, error.retry_after_seconds)
        if seconds > MAX_PAUSE_SECONDS or seconds >= self._deadline.remaining_seconds():
            self.down = drop_frames(error)
        elif seconds:
            self._on_retry(error)
            self._clock.sleep(seconds)
