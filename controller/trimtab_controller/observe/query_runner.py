"""Execution of one tick's queries against one Prometheus server, isolating failures to the affected policies."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TypeVar

from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.errors import Denied, DependencyError, Rejected, Throttled, TimedOut, Unreachable
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.sample import Signal
from trimtab_controller.observe.prometheus import SYSTEM, PrometheusServer
from trimtab_controller.observe.prometheus_response import Answer, Labels, LabelSets
from trimtab_controller.observe.promql import Question, Want, questions
from trimtab_controller.observe.series_matching import PolicyMetrics, Row, alike, attribute, rows

A = TypeVar("A")
PATIENCE = 2
"""Failures in a row after which the server counts as down for the tick. With 1, one slow query would block all."""

REMEMBERED_SECONDS = 3600.0
"""How long failed queries and parsed label sets are remembered. Longer saves parsing but holds more memory."""


@dataclass(slots=True)
class Habits:
    """The state kept for one Prometheus server between ticks.

    Args:
        failed: when each query last failed. These run last, so that they cannot starve the others.
        silent: whether no query succeeded in the last tick. If so, one failure marks the server as down.
        rows: caches of parsed label sets, cleared hourly because pods come and go.
        read_at: when the caches were last cleared.
        most: the largest number of series in one tick since then.
    """

    failed: dict[str, float] = field(default_factory=dict)
    silent: bool = False
    rows: dict[object, LabelSets[Row]] = field(default_factory=dict)
    read_at: float = 0.0
    most: int = 0


@dataclass(slots=True)
class Asking:
    """The runner of one tick's queries against one Prometheus server.

    Args:
        down: the error that stopped all further queries in this tick, if any.
        answered: whether any query has succeeded.
    """

    server: PrometheusServer
    at: float
    deadline: Deadline
    metrics: dict[str, PolicyMetrics]
    habits: Habits
    problems: list[Problem] = field(default_factory=list)
    down: DependencyError | None = None
    answered: bool = False
    _in_a_row: list[DependencyError] = field(default_factory=list)
    _series: int = 0
    _unanswered: list[tuple[Question, DependencyError]] = field(default_factory=list)

    def ask(self, every: Iterable[Question]) -> None:
        """Run batched queries and store the results in each policy's metrics. Recently failed queries run last."""
        left = sorted(every, key=lambda question: self.habits.failed.get(question.query, 0.0))
        while left:
            question = left.pop(0)
            if not self._ask(question):
                unanswered = {want.policy.key for want in question.wants}
                left.sort(key=lambda other: unanswered.issuperset(want.policy.key for want in other.wants))
        self.settle()

    def quietly(self, query: str) -> Answer[Labels]:
        """Run a diagnostic instant query, whose failure is raised but not recorded against any policy."""
        return self._heard(lambda: self.server.ask(query, self.at, self.deadline))

    def labels(self, series: str) -> tuple[str, ...]:
        """Return the label names of the recent series that match a selector."""
        return self._heard(lambda: self.server.labels(series, self.at, self.deadline))

    def rows(self, question: Question) -> Answer[Row]:
        """Run a batched query and return its series with parsed labels; raise `DependencyError` on failure."""
        label_sets = self.habits.rows.setdefault(alike(question), rows(question))
        answer = self._heard(lambda: self.server.read(question.query, self.at, self.deadline, label_sets))
        self._series += len(answer.numbers)
        return answer

    def answer(self, question: Question) -> Answer[Row] | None:
        """Run a batched query; on failure, queue the error for `report_failures` and return None."""
        try:
            return self._answer(question)
        except DependencyError as error:
            self._unanswered.append((question, error))
            return None

    def settle(self) -> None:
        """Record each queued query failure against the policies that needed the result."""
        for question, error in self._unanswered:
            for want in question.wants:
                self._fail(want, error)
        self._unanswered.clear()

    def finish(self) -> list[Problem]:
        """End the tick: report pending failures, expire the caches, and return the distinct problems."""
        self.settle()
        self.habits.silent = not self.answered
        self.habits.failed = {
            query: at for query, at in self.habits.failed.items() if self.at - at < REMEMBERED_SECONDS
        }
        self._forget_rows()
        if self.down is not None and not self.answered:
            self.problems.insert(0, Problem(self.down.system, self.down.message))
        return list(dict.fromkeys(self.problems))

    def _forget_rows(self) -> None:
        """Clear the label caches hourly, or when label churn has made them much larger than one tick needs."""
        habits = self.habits
        habits.most = max(habits.most, self._series)
        if self.at - habits.read_at >= REMEMBERED_SECONDS or sum(map(len, habits.rows.values())) > 2 * habits.most:
            habits.rows, habits.read_at, habits.most = {}, self.at, 0

    def _ask(self, question: Question) -> bool:
        """Run a batched query and distribute its series to the policies, bisecting the batch if it is rejected.

        Return False if it failed in a way, such as a timeout, that the same policies' other queries may share.
        """
        try:
            answer = self._answer(question)
        except DependencyError as error:
            if isinstance(error, Rejected) and len(question.wants) > 1 and "HTTP 400" not in error.message:
                # One policy's series may be the cause, or the response may be too large.
                middle = len(question.wants) // 2
                for part in (*questions(question.wants[:middle]), *questions(question.wants[middle:])):
                    self._ask(part)
                return True
            self._unanswered.append((question, error))
            return isinstance(error, Rejected)
        attribute(question, answer, self.metrics)
        if answer.warnings:
            lacks = f"{self.server.url}: partial answer: {'; '.join(answer.warnings)}"
            self.problems.append(Problem(SYSTEM, lacks, partial=True))
        return True

    def _answer(self, question: Question) -> Answer[Row]:
        """Run a batched query, and remember a timeout or connection failure so that it runs last in later ticks."""
        asked = self.down is None
        try:
            answer = self.rows(question)
        except (Unreachable, TimedOut):
            if asked:
                self.habits.failed[question.query] = self.at
            raise
        self.habits.failed.pop(question.query, None)
        return answer

    def _heard(self, call: Callable[[], A]) -> A:
        """Call the server unless it is marked down or the deadline has passed, and mark it down on repeated
        failures.
        """
        if self.down is not None:
            raise self.down
        if self.deadline.expired():
            late = TimedOut(SYSTEM, f"{self.server.url}: no time left in the tick")
            self.down = self._in_a_row[-1] if self._in_a_row and not self.answered else late  # what took the time
            raise self.down
        try:
            answer = call()
        except (Denied, Throttled) as error:
            self.down = error
            raise
        except (Unreachable, TimedOut) as error:
            self._in_a_row.append(error)
            if len(self._in_a_row) >= (1 if self.habits.silent and not self.answered else PATIENCE):
                self.down = error
            raise
        self.answered, self._in_a_row = True, []
        return answer

    def _fail(self, want: Want, error: DependencyError) -> None:
        """Record a failed query in its policy's metrics, and as a problem unless the whole server is down."""
        reason = error.message
        if self.answered or self.down is None:
            reason = f"signal {want.what.value}{f' of preset {want.preset}' if want.preset else ''}: {error.message}"
            self.problems.append(Problem(SYSTEM, reason, policy=want.policy.key))
            if isinstance(want.what, Signal):  # the policy's other signals are still usable
                self.metrics[want.policy.key].failed[want.what] = reason
                return
        self.metrics[want.policy.key].fail(want.what, reason)
