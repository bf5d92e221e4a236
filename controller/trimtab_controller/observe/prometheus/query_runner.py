"""Execution of one tick's queries against one Prometheus server, isolating failures to the affected policies."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, DependencyError, Rejected, Throttled, TimedOut, Unreachable, drop_frames
from trimtab_common.signals import Signal
from trimtab_controller.model.problem import Problem
from trimtab_controller.observe.prometheus.client import SYSTEM, PrometheusServer
from trimtab_controller.observe.prometheus.promql import BatchedQuery, SignalQuery, batch_queries
from trimtab_controller.observe.prometheus.response import Labels, QueryResult
from trimtab_controller.observe.prometheus.series_matching import (
    PolicyMetrics,
    SeriesLabels,
    distribute_series,
    label_reader,
)

MAX_CONSECUTIVE_FAILURES = 2
"""Failures in a row after which the server counts as down for the tick. With 1, one slow query would block all."""

FAILURE_MEMORY_SECONDS = 3600.0
"""How long a query that has failed still runs last."""

DIAGNOSTIC_RANGE_SECONDS = 2.0
"""The timeout of a diagnostic range query. Longer suits slow stores, but takes more of the tick."""


@dataclass(slots=True)
class ServerState:
    """The state kept for one Prometheus server between ticks.

    Args:
        failed: when each query last failed. These run last, so that they cannot starve the others.
        unresponsive: whether no query succeeded in the last tick. If so, one failure marks the server as down.
    """

    failed: dict[str, float] = field(default_factory=dict)
    unresponsive: bool = False


@dataclass(slots=True)
class QueryRunner:
    """The runner of one tick's queries against one Prometheus server.

    Args:
        down: the error that stopped all further queries in this tick, if any.
        answered: whether any query has succeeded.
    """

    server: PrometheusServer
    at: float
    deadline: Deadline
    metrics: dict[str, PolicyMetrics]
    state: ServerState
    problems: list[Problem] = field(default_factory=list)
    down: DependencyError | None = None
    answered: bool = False
    _consecutive_errors: list[DependencyError] = field(default_factory=list)
    _failures: list[tuple[BatchedQuery, DependencyError]] = field(default_factory=list)

    def run_all(self, batches: Iterable[BatchedQuery]) -> None:
        """Run batched queries and store the results in each policy's metrics. Recently failed queries run last."""
        parts = (part for batch in batches for part in self._split_by_lag(batch))
        pending = sorted(parts, key=lambda batch: self.state.failed.get(batch.query, 0.0))
        while pending:
            batch = pending.pop(0)
            if not self._run_and_distribute(batch):
                affected_policies = {signal_query.policy.key for signal_query in batch.signal_queries}
                pending.sort(
                    key=lambda other: affected_policies.issuperset(
                        signal_query.policy.key for signal_query in other.signal_queries
                    )
                )
        self.report_failures()

    def run_diagnostic(self, query: str) -> QueryResult[Labels]:
        """Run a diagnostic instant query, whose failure is raised but not recorded against any policy."""
        return self._guarded_call(lambda: self.server.instant_query(query, self.at, self.deadline))

    def run_diagnostic_range(self, query: str, since: float, step_seconds: float) -> list[float]:
        """Run a diagnostic range query of one series up to this tick, and return its values without the gaps.

        A store may deny or delay range queries and still answer all others, so a failure never marks it as down.
        """
        if self.down is not None:
            raise self.down
        deadline = Deadline.after(self.deadline.cap(DIAGNOSTIC_RANGE_SECONDS), self.server.clock)
        return [value for _, value in self.server.range(query, since, self.at, step_seconds, deadline)]

    def labels(self, series: str) -> tuple[str, ...]:
        """Return the label names of the recent series that match a selector."""
        return self._guarded_call(lambda: self.server.labels(series, self.at, self.deadline))

    def rows(self, batch: BatchedQuery) -> QueryResult[SeriesLabels]:
        """Run a batched query and return its series with parsed labels; raise `DependencyError` on failure."""
        at = self.at - max(map(self._lag_seconds, batch.signal_queries))
        return self._guarded_call(lambda: self.server.read(batch.query, at, self.deadline, label_reader(batch)))

    def run_aside(
        self, batches: Iterable[BatchedQuery], results: dict[str, PolicyMetrics], *, reports: bool = True
    ) -> None:
        """Run batched queries into other results, so that a failure leaves the policies' data whole."""
        runner = QueryRunner(self.server, self.at, self.deadline, results, self.state, answered=True)
        runner.run_all(batches)
        if reports:
            self.problems += runner.problems

    def try_run(self, batch: BatchedQuery) -> QueryResult[SeriesLabels] | None:
        """Run a batched query; on failure, queue the error for `report_failures` and return None."""
        try:
            return self._run_tracking_failures(batch)
        except DependencyError as error:
            self._failures.append((batch, error))
            return None

    def report_failures(self) -> None:
        """Record each queued query failure against the policies that needed the result."""
        for batch, error in self._failures:
            for signal_query in batch.signal_queries:
                self._record_failure(signal_query, error)
        self._failures.clear()

    def finish(self) -> list[Problem]:
        """End the tick: report pending failures, expire the caches, and return the distinct problems."""
        self.report_failures()
        self.state.unresponsive = not self.answered
        failed = self.state.failed.items()
        self.state.failed = {query: at for query, at in failed if self.at - at < FAILURE_MEMORY_SECONDS}
        if self.down is not None and not self.answered:
            self.problems.insert(0, Problem(self.down.system, self.down.message))
        return list(dict.fromkeys(self.problems))

    def _lag_seconds(self, signal_query: SignalQuery) -> float:
        """Return how far in the past a query is evaluated."""
        metrics = self.metrics.get(signal_query.policy.key)
        return 0.0 if metrics is None else metrics.store_lag_seconds

    def _split_by_lag(self, batch: BatchedQuery) -> list[BatchedQuery]:
        """Split a batch whose policies are read at different times, as those of two collectors may be."""
        by_lag: dict[float, list[SignalQuery]] = {}
        for signal_query in batch.signal_queries:
            by_lag.setdefault(self._lag_seconds(signal_query), []).append(signal_query)
        return [batch] if len(by_lag) == 1 else [part for group in by_lag.values() for part in batch_queries(group)]

    def _run_and_distribute(self, batch: BatchedQuery) -> bool:
        """Run a batched query and distribute its series to the policies, bisecting the batch if it is rejected.

        Return False if it failed in a way, such as a timeout, that the same policies' other queries may share.
        """
        try:
            result = self._run_tracking_failures(batch)
        except DependencyError as error:
            drop_frames(error)
            if isinstance(error, Rejected) and len(batch.signal_queries) > 1 and "HTTP 400" not in error.message:
                # One policy's series may be the cause, or the response may be too large.
                middle = len(batch.signal_queries) // 2
                for part in (
                    *batch_queries(batch.signal_queries[:middle]),
                    *batch_queries(batch.signal_queries[middle:]),
                ):
                    self._run_and_distribute(part)
                return True
            self._failures.append((batch, error))
            return isinstance(error, Rejected)
        distribute_series(batch, result, self.metrics)
        if result.warnings:
            warning = f"{self.server.url}: partial answer: {'; '.join(result.warnings)}"
            self.problems.append(Problem(SYSTEM, warning, partial=True))
        return True

    def _run_tracking_failures(self, batch: BatchedQuery) -> QueryResult[SeriesLabels]:
        """Run a batched query, and remember a timeout or connection failure so that it runs last in later ticks."""
        attempted = self.down is None
        try:
            result = self.rows(batch)
        except Unreachable, TimedOut:
            if attempted:
                self.state.failed[batch.query] = self.at
            raise
        self.state.failed.pop(batch.query, None)
        return result

    def _guarded_call[A](self, call: Callable[[], A]) -> A:
        """Call the server unless it is marked down or the deadline has passed, and mark it down on repeated
        failures.
        """
        if self.down is not None:
            raise self.down
        if self.deadline.expired():
            late = TimedOut(SYSTEM, f"{self.server.url}: no time left in the tick")
            self.down = (
                self._consecutive_errors[-1] if self._consecutive_errors and not self.answered else late
            )  # the real cause
            raise self.down
        try:
            result = call()
        except (Denied, Throttled) as error:
            self.down = drop_frames(error)
            raise
        except (Unreachable, TimedOut) as error:
            self._consecutive_errors.append(drop_frames(error))
            if len(self._consecutive_errors) >= (
                1 if self.state.unresponsive and not self.answered else MAX_CONSECUTIVE_FAILURES
            ):
                self.down = error
            raise
        self.answered = True
        self._consecutive_errors = []
        return result

    def _record_failure(self, signal_query: SignalQuery, error: DependencyError) -> None:
        """Record a failed query in its policy's metrics, and as a problem unless the whole server is down."""
        reason = error.message
        if self.answered or self.down is None:
            origin = f" of preset {signal_query.preset}" if signal_query.preset else ""
            kind = "fleet-wide signal" if signal_query.is_fleet_wide else "signal"
            reason = f"{kind} {signal_query.measurement.value}{origin}: {error.message}"
            self.problems.append(Problem(SYSTEM, reason, policy=signal_query.policy.key))
            if isinstance(signal_query.measurement, Signal):  # the policy's other signals are still usable
                self.metrics[signal_query.policy.key].failed[signal_query.measurement] = reason
                return
        self.metrics[signal_query.policy.key].fail(signal_query.measurement, reason)
