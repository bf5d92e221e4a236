"""The loop that adjusts adaptive limits every second, beside the ticks.

A limit has one owner at a time: this loop once the queue has counters, and otherwise the tick. Each tick also renews
the limit's expiry.
"""

import contextlib
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field

from structlog.typing import FilteringBoundLogger

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import LostLease
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.decide.concurrency.context import LimitInputs
from trimtab_controller.decide.concurrency.controller import limit_inputs, may_be_set_each_second
from trimtab_controller.decide.view import build_view
from trimtab_controller.limiter.decision import LimitMove, LimitState, LimitView, next_limit_move
from trimtab_controller.limiter.ready_watch import ReadyWatch, enforces_limit
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import Known, Reading, Snapshot, Unknown
from trimtab_controller.model.state import PolicyState, retain_only
from trimtab_controller.report.metrics import Metrics
from trimtab_controller.report.problem_log import BugLog, ProblemLog

LOOP = "limit, each second"

MAX_IDLE_READS = 200
"""Idle queues are read in turn, this many per second, because reading thousands would cost more than the ticks."""


@dataclass(slots=True)
class LimitLoop:
    """The per-second limiter, with each policy's state and inputs from the last tick.

    Args:
        read: returns limits and counters by policy key. An outage is a value, not an exception.
        seen: each queue's start count at its last read, and whether it was idle then.
    """

    read: Callable[[Sequence[LoadPolicy]], Mapping[str, Reading[LimitView]]]
    write: Callable[[LimitMove, Fence], Outcome]
    fence: Callable[[], Fence | None]
    explain: Callable[[LimiterReport], None]
    clock: Clock
    watch: ReadyWatch | None = None
    states: dict[str, LimitState] = field(default_factory=dict)
    inputs: dict[str, LimitInputs] = field(default_factory=dict)
    seen: dict[str, tuple[int, bool]] = field(default_factory=dict)
    _policies: tuple[LoadPolicy, ...] = ()
    _limited: Mapping[str, LoadPolicy] = field(default_factory=dict)
    """The policies that enforce a limit, by key."""

    def on_snapshot(self, policies: Sequence[LoadPolicy], snapshot: Snapshot) -> None:
        """Take the ready instances and other limit inputs from a tick's snapshot. It runs in the tick's thread."""
        if self.watch is not None:
            self.watch.on_snapshot(policies, snapshot)
        for policy in policies:
            if may_be_set_each_second(policy):
                with contextlib.suppress(Exception):  # the tick hits the same bug, and reports it
                    self.inputs[policy.key] = limit_inputs(
                        build_view(policy, snapshot.services[policy.key], PolicyState())
                    )

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the state of every policy whose key is not in `kept`."""
        retain_only(kept, self.inputs)
        if self.watch is not None:
            self.watch.retain_only(kept)

    def turn(self, policies: Sequence[LoadPolicy], deadline: Deadline) -> LimiterReport:
        """Run the limiter once: read the queues, adjust their limits, report, and request a tick if readiness has
        changed.
        """
        fence = self.fence()
        mine = self._policies_to_read(policies, fence)
        if not mine or fence is None:
            return LimiterReport()
        moves: list[tuple[LimitMove, Outcome]] = []
        problems: dict[str, None] = {}
        bugs: list[Exception] = []
        views = self.read(mine)
        self._track_idle_queues(views)
        for policy in filter(may_be_set_each_second, mine):
            key, view = policy.key, views[policy.key]
            state = self.states.setdefault(key, LimitState())
            if not isinstance(view, Known):
                problems[view.reason if isinstance(view, Unknown) else "not asked"] = None
                continue
            try:
                move, self.states[key] = next_limit_move(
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
        report = LimiterReport(tuple(moves), tuple(problems), tuple(bugs))
        self.explain(report)
        if self.watch is not None:
            self.watch.turn(mine, views, deadline)
        return report

    def _policies_to_read(self, policies: Sequence[LoadPolicy], fence: Fence | None) -> list[LoadPolicy]:
        """Return the policies whose queues are read in this run, and drop the state of those that this replica does
        not lead.
        """
        if tuple(policies) != self._policies:
            self._policies, self._limited = tuple(policies), {p.key: p for p in policies if enforces_limit(p)}
        led = {key: policy for key, policy in self._limited.items() if fence and fence.covers(key)}
        for remembered in (self.states, self.seen):
            for key in remembered.keys() - led.keys():
                del remembered[key]
        later = frozenset([key for key, (_, idle) in self.seen.items() if idle][MAX_IDLE_READS:])
        return [policy for key, policy in led.items() if key not in later]

    def _track_idle_queues(self, views: Mapping[str, Reading[LimitView]]) -> None:
        """Record which queues are idle, moving those just read to the end of the rotation."""
        for key, view in views.items():
            started, _ = self.seen.pop(key, (-1, False))
            if isinstance(view, Known):
                queue = view.value.queue
                now = queue.counters.starts
                self.seen[key] = (now, now == started and not queue.waiting and not queue.in_flight)


@dataclass(frozen=True, slots=True)
class LimiterReport:
    """The result of one run of the limiter: each change with its outcome, read problems and bugs."""

    moves: tuple[tuple[LimitMove, Outcome], ...] = ()
    problems: tuple[str, ...] = ()
    bugs: tuple[Exception, ...] = ()


@dataclass(slots=True)
class LimitReporter:
    """Logs each change of a limit at debug level, and counts it. The next tick's decision summarizes them."""

    log: FilteringBoundLogger
    metrics: Metrics
    clock: Clock = SYSTEM_CLOCK
    problems: ProblemLog = field(init=False)
    _bugs: BugLog = field(init=False)

    def __post_init__(self) -> None:
        self.problems = ProblemLog(self.log)
        self._bugs = BugLog(self.log, "the limit of this policy stays as it is")

    def __call__(self, report: LimiterReport) -> None:
        """Log and count one run of the limiter."""
        for move, outcome in report.moves:
            self.metrics.acted((outcome,))
            if outcome.result is Result.DONE:
                if (service := self.metrics.history.services.get(move.policy)) is not None:
                    service.limit = move.after
                    service.changed["limit"] += move.after != move.before
                self.log.debug("limit", policy=move.policy, before=move.before, after=move.after, reason=move.why)
        for bug in report.bugs:
            self._bugs.report(bug, self.clock.monotonic())
        failed = [outcome.detail for _, outcome in report.moves if outcome.result is Result.FAILED]
        self.problems.report([Problem(LOOP, line) for line in (*report.problems, *failed)], self.clock.time())
