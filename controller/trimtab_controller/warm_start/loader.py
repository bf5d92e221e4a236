"""Background loading of a new policy's last day from Prometheus, to skip the first hour of learning.

Policies are loaded one at a time. A failure is logged and has no other effect.
"""

import threading
from collections import deque
from collections.abc import Collection
from contextlib import closing

from structlog.typing import FilteringBoundLogger

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import ConfigError, DependencyError, TimedOut, TrimtabError
from trimtab_common.policy.prefill_links import SHARED_SERIES_ADVICE
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.observe.history.range_queries import build_history_queries, read_history
from trimtab_controller.observe.prometheus.client import PrometheusServer
from trimtab_controller.observe.prometheus.retry import Retrier
from trimtab_controller.warm_start.seed import SEED_COLUMNS, seed_state

DAY_SECONDS = 86400
LOAD_TIMEOUT_SECONDS = 60.0
"""The time allowed for one policy's history. Longer tolerates a slow Prometheus, but delays the other policies."""
MAX_QUEUE_SECONDS = 600.0
"""A policy that has waited longer is skipped, since it has begun to learn from live traffic."""


class WarmStartLoader:
    """A background loader of initial scaling state from Prometheus history."""

    def __init__(self, settings: Settings, log: FilteringBoundLogger, clock: Clock = SYSTEM_CLOCK) -> None:
        self._settings = settings
        self._log = log
        self._clock = clock
        self._loaded: dict[str, ReplicasState] = {}
        self._requested_at: dict[str, float] = {}
        self._waiting: deque[LoadPolicy] = deque()
        self._reading = False
        self._lock = threading.Lock()

    def begin(self, policy: LoadPolicy) -> None:
        """Queue a scaling policy for loading in the background, unless it has been queued before."""
        if policy.spec.scaling is None or not policy.spec.has_signals or policy.key in self._requested_at:
            return
        self._requested_at[policy.key] = self._clock.monotonic()
        with self._lock:
            self._waiting.append(policy)
            if not self._reading:
                self._reading = True
                self._clock.start_thread(self._run, "recall")

    def take(self, policy: str) -> ReplicasState | None:
        """Remove and return a policy's loaded state; None if none is ready."""
        return self._loaded.pop(policy, None)

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the requests and results of every policy whose key is not in `kept`."""
        for key in [*self._requested_at]:
            if key not in kept:
                self._requested_at.pop(key)
                self._loaded.pop(key, None)

    def _next_policy(self) -> LoadPolicy | None:
        """Return the next policy to read; None tells the reading thread to end."""
        with self._lock:
            self._reading = bool(self._waiting)
            return self._waiting.popleft() if self._waiting else None

    def _run(self) -> None:
        """Load each queued policy's initial state and log the outcome, until the queue is empty."""
        while policy := self._next_policy():
            since = self._requested_at.get(policy.key)
            if since is None:
                continue
            try:
                state = self._load_state(policy, self._clock.monotonic() - since)
            except Exception as error:  # noqa: BLE001 - the controller continues without it
                why = str(error) if isinstance(error, TrimtabError) else repr(error)
                if policy.key in self._requested_at:
                    self._log.warning(
                        "no past",
                        policy=policy.key,
                        message=why,
                        effect="capacity is learned from live traffic",
                    )
                continue
            if policy.key not in self._requested_at:  # it was forgotten meanwhile
                continue
            if state is None:
                self._log.info("no past", policy=policy.key, message="the history does not show a replica under load")
            else:
                self._loaded[policy.key] = state
                self._log.info("past read", policy=policy.key, seconds=round(self._clock.monotonic() - since, 1))

    def _load_state(self, policy: LoadPolicy, waited_seconds: float) -> ReplicasState | None:
        """Read a policy's last day from Prometheus and derive its initial scaling state; None if the data is
        insufficient.
        """
        if policy.spec.shares_series:
            raise ConfigError(f"the history mixes prefill and decode servers; {SHARED_SERIES_ADVICE}")
        if waited_seconds > MAX_QUEUE_SECONDS:
            raise TimedOut("Prometheus", f"loading other policies' history took {waited_seconds:.0f} s")
        url = policy.spec.signals.prometheus or self._settings.prometheus_url
        deadline = Deadline.after(LOAD_TIMEOUT_SECONDS, self._clock)
        until = int(self._clock.time()) // MINUTE * MINUTE
        since = until - DAY_SECONDS
        with closing(PrometheusServer(url, self._settings, self._clock)) as server:
            server.reload_credentials()
            retrier = Retrier(server, deadline)
            history_queries = build_history_queries(server, policy, since, until, retrier=retrier)
            history_queries.queries = {
                column: query for column, query in history_queries.queries.items() if column in SEED_COLUMNS
            }
            past = read_history(server, history_queries, since, until - history_queries.lag_seconds)
        if deadline.expired():
            raise TimedOut("Prometheus", f"a day of history takes longer than {LOAD_TIMEOUT_SECONDS:.0f} s")
        if retrier.down is not None:
            raise retrier.down
        for gap in history_queries.gaps:
            if gap.column is None:
                raise DependencyError("Prometheus", gap.reason)
        return seed_state(policy, past, window_minutes=history_queries.window)
