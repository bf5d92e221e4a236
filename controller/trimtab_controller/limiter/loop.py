"""Moves adaptive limits between two ticks, each second, from the queues' own counters. Beside controller/trimtab_controller/loop.py.

A limit has one owner at a time: this loop where our queue has counted something, else the tick. Without a move here a limit stays as it
is, and each tick keeps it alive.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from structlog.typing import FilteringBoundLogger

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.decide.concurrency.algorithm import LimitInputs
from trimtab_controller.decide.concurrency.controller import limit_inputs, may_be_set_each_second
from trimtab_controller.decide.view import view_of
from trimtab_controller.errors import LostLease
from trimtab_controller.limiter.decision import LimitMove, LimitState, LimitView, next_second
from trimtab_controller.limiter.ready_watch import ReadyWatch, may_stand_still
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import Known, Reading, Snapshot, Unknown
from trimtab_controller.model.state import PolicyState, retain_only
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.report.metrics import Metrics
from trimtab_controller.report.problem_log import ProblemLog

LOOP = "limit, each second"

MOST_IDLE = 200
"""Of the queues without requests, so many are read each second, in turn: to read thousands would cost more than the ticks."""


@dataclass(slots=True)
class LimitLoop:
    """Holds each policy's state, and what the last tick knew of its fleet.

    Args:
        read: limits and counters by policy key; an outage is a value, not an exception.
        seen: what each queue had started when it was read last, and whether it had no requests since the time before.
    """

    read: Callable[[Sequence[LoadPolicy]], Mapping[str, Reading[LimitView]]]
    write: Callable[[LimitMove, Fence], Outcome]
    fence: Callable[[], Fence | None]
    explain: Callable[[SecondReport], None]
    clock: Clock
    watch: ReadyWatch | None = None
    states: dict[str, LimitState] = field(default_factory=dict)
    inputs: dict[str, LimitInputs] = field(default_factory=dict)
    seen: dict[str, tuple[int, bool]] = field(default_factory=dict)
    _policies: tuple[LoadPolicy, ...] = ()
    _limited: Mapping[str, LoadPolicy] = field(default_factory=dict)
    """Those of them that set a limit, by key."""

    def on_snapshot(self, policies: Sequence[LoadPolicy], snapshot: Snapshot) -> None:
        """Takes from each tick what the counters cannot tell; called in the tick's thread."""
        if self.watch is not None:
            self.watch.on_snapshot(policies, snapshot)
        for policy in policies:
            if may_be_set_each_second(policy):
                with contextlib.suppress(Exception):  # the tick meets the same bug, and tells it; the others go on
                    self.inputs[policy.key] = limit_inputs(
                        view_of(policy, snapshot.services[policy.key], PolicyState())
                    )

    def forget(self, kept: Collection[str]) -> None:
        """Drop what is remembered of other policies."""
        retain_only(kept, self.inputs)
        if self.watch is not None:
            self.watch.forget(kept)

    def turn(self, policies: Sequence[LoadPolicy], deadline: Deadline) -> SecondReport:
        """One turn: read, decide, write, explain; then see whether a tick is needed now."""
        fence = self.fence()
        mine = self._to_read(policies, fence)
        if not mine or fence is None:
            return SecondReport()
        moves: list[tuple[LimitMove, Outcome]] = []
        problems: dict[str, None] = {}
        bugs: list[Exception] = []
        views = self.read(mine)
        self._look(views)
        for policy in filter(may_be_set_each_second, mine):
            key, view = policy.key, views[policy.key]
            state = self.states.setdefault(key, LimitState())
            if not isinstance(view, Known):
                problems[view.reason if isinstance(view, Unknown) else "not asked"] = None
                continue
            try:
                move, self.states[key] = next_second(
                    policy, view.value, self.inputs.get(key), state, self.clock.monotonic()
                )
                if move is not None and not deadline.expired():
                    moves.append((move, self.write(move, fence)))
            except LostLease as error:
                problems[str(error)] = None
                if not fence.valid():  # else it is this policy's fence in Redis alone that says so
                    break
            except Exception as bug:  # noqa: BLE001 - a bug in one policy's decision must not stop the others
                bugs.append(bug)
        report = SecondReport(tuple(moves), tuple(problems), tuple(bugs))
        self.explain(report)
        if self.watch is not None:
            self.watch.turn(mine, views, deadline)
        return report

    def _to_read(self, policies: Sequence[LoadPolicy], fence: Fence | None) -> list[LoadPolicy]:
        """Whose queues have their turn now. What is remembered of policies that this replica does not lead is dropped."""
        if tuple(policies) != self._policies:
            self._policies, self._limited = tuple(policies), {p.key: p for p in policies if may_stand_still(p)}
        led = {key: policy for key, policy in self._limited.items() if fence and fence.covers(key)}
        for remembered in (self.states, self.seen):
            for key in remembered.keys() - led.keys():
                del remembered[key]
        later = frozenset([key for key, (_, idle) in self.seen.items() if idle][MOST_IDLE:])
        return [policy for key, policy in led.items() if key not in later]

    def _look(self, views: Mapping[str, Reading[LimitView]]) -> None:
        """Remember which queues are idle; those that were read last stand at the end."""
        for key, view in views.items():
            started, _ = self.seen.pop(key, (-1, False))
            if isinstance(view, Known):
                queue = view.value.queue
                now = queue.counters.starts
                self.seen[key] = (now, now == started and not queue.waiting and not queue.in_flight)


@dataclass(frozen=True, slots=True)
class SecondReport:
    """What one turn did: each move with what came of it, what could not be read, and bugs."""

    moves: tuple[tuple[LimitMove, Outcome], ...] = ()
    problems: tuple[str, ...] = ()
    bugs: tuple[Exception, ...] = ()


@dataclass(slots=True)
class LimitExplainer:
    """Each move is a debug line and a count: the next tick's decision tells of them all."""

    log: FilteringBoundLogger
    metrics: Metrics
    clock: Clock = SYSTEM_CLOCK
    problems: ProblemLog = field(init=False)

    def __post_init__(self) -> None:
        self.problems = ProblemLog(self.log)

    def __call__(self, report: SecondReport) -> None:
        """Tell of one turn."""
        for move, outcome in report.moves:
            self.metrics.acted((outcome,))
            if outcome.result is Result.DONE:
                if (service := self.metrics.history.services.get(move.policy)) is not None:
                    service.limit = move.after
                    service.changed["limit"] += 1
                self.log.debug("limit", policy=move.policy, before=move.before, after=move.after, reason=move.why)
        for bug in report.bugs:
            self.log.error("bug", exc_info=bug, message="please report this; the limit of this policy stays as it is")
        failed = [outcome.detail for _, outcome in report.moves if outcome.result is Result.FAILED]
        self.problems.report([Problem(LOOP, line) for line in (*report.problems, *failed)], self.clock.time())
