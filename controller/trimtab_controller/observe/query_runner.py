"""One Prometheus server in one tick: each question once, and what fails costs only the policies that asked for it."""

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
"""After so many failures in a row no more is asked in this tick: then it is not one query that is too slow."""

REMEMBERED_SECONDS = 3600.0


@dataclass(slots=True)
class Habits:
    """What is remembered of one server from tick to tick.

    Args:
        failed: when each query last failed. Such queries are asked last, so that they take no time from the others.
        silent: whether it answered nothing in the last tick. Then it counts as down after one failure.
        rows: the label sets of its answers, read once. They are dropped each hour, as pods come and go.
        read_at: when they were dropped last.
        most: the most series of one tick since then.
    """

    failed: dict[str, float] = field(default_factory=dict)
    silent: bool = False
    rows: dict[object, LabelSets[Row]] = field(default_factory=dict)
    read_at: float = 0.0
    most: int = 0


@dataclass(slots=True)
class Asking:
    """One server's part of one tick.

    Args:
        down: why nothing more is asked of the server.
        answered: whether it has answered anything.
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
        """Ask these, and hand the answers to their policies; what failed last is asked last, as is what else its policies ask."""
        left = sorted(every, key=lambda question: self.habits.failed.get(question.query, 0.0))
        while left:
            question = left.pop(0)
            if not self._ask(question):
                unanswered = {want.policy.key for want in question.wants}
                left.sort(key=lambda other: unanswered.issuperset(want.policy.key for want in other.wants))
        self.settle()

    def quietly(self, query: str) -> Answer[Labels]:
        """The answer to a query of Trimtab's own. If it fails, no policy lacks anything."""
        return self._heard(lambda: self.server.ask(query, self.at, self.deadline))

    def labels(self, series: str) -> tuple[str, ...]:
        """The names of the labels that these series have had lately."""
        return self._heard(lambda: self.server.labels(series, self.at, self.deadline))

    def rows(self, question: Question) -> Answer[Row]:
        """The answer to a question of policies."""
        label_sets = self.habits.rows.setdefault(alike(question), rows(question))
        answer = self._heard(lambda: self.server.read(question.query, self.at, self.deadline, label_sets))
        self._series += len(answer.numbers)
        return answer

    def answer(self, question: Question) -> Answer[Row] | None:
        """The answer; None when there is none, which `settle` tells each policy that waits for it."""
        try:
            return self._answer(question)
        except DependencyError as error:
            self._unanswered.append((question, error))
            return None

    def settle(self) -> None:
        """Tell the policies what has no answer: all of them if the server is down, else each its own query."""
        for question, error in self._unanswered:
            for want in question.wants:
                self._fail(want, error)
        self._unanswered.clear()

    def finish(self) -> list[Problem]:
        """Everything that is wrong, each thing once."""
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
        """Drop the label sets after an hour, or when there are far more than one tick needs: a server may invent new ones each time."""
        habits = self.habits
        habits.most = max(habits.most, self._series)
        if self.at - habits.read_at >= REMEMBERED_SECONDS or sum(map(len, habits.rows.values())) > 2 * habits.most:
            habits.rows, habits.read_at, habits.most = {}, self.at, 0

    def _ask(self, question: Question) -> bool:
        """Whether the next questions may go on as planned: there was an answer, or an error that says nothing of them."""
        try:
            answer = self._answer(question)
        except DependencyError as error:
            if isinstance(error, Rejected) and len(question.wants) > 1 and "HTTP 400" not in error.message:
                # The series of one policy may be why, or there are too many in one answer.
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
        """What the call returns, unless nothing more is asked of the server."""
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
        reason = error.message
        if self.answered or self.down is None:
            reason = f"signal {want.what.value}{f' of preset {want.preset}' if want.preset else ''}: {error.message}"
            self.problems.append(Problem(SYSTEM, reason, policy=want.policy.key))
            if isinstance(want.what, Signal):  # the others are whole, and may be decided on
                self.metrics[want.policy.key].failed[want.what] = reason
                return
        self.metrics[want.policy.key].fail(want.what, reason)
