"""The control loop with fake dependencies: a failure in one part does not spread."""

import pytest

from lab.clock import VirtualClock
from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller import loop as loop_module
from trimtab_controller.loop import Loop
from trimtab_controller.model.capacity_state import ArrivalsState, CapacityState
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Change, Hold, Plan, Publish
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.sample import Absent, Fresh, Invalid
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot, Snapshot
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import TickReport
from trimtab_controller.report.health import Health
from trimtab_controller.report.metrics import Metrics
from trimtab_controller.report.tick_reporter import TickReporter

AT = 1_790_000_000.0


def make_policy(name, mode="enforce", **more):
    spec = {"mode": mode, "instances": {"selector": {"s": name}}, "signals": {"preset": "fastapi"}, "routing": {}}
    spec |= more
    metadata = {"name": name, "namespace": "models"}
    return LoadPolicy.model_validate(
        {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    )


ONE, TWO = make_policy("one"), make_policy("two")


class Observes:
    def __init__(self, problems=(), services=None):
        self.problems, self.services, self.deadlines = problems, services or {}, []

    def observe(self, policies, at, deadline):
        self.deadlines.append(deadline)
        services = {p.key: self.services.get(p.key, ServiceSnapshot(p.key, at, ())) for p in policies}
        return Snapshot(at, services, self.problems)


class Acts:
    def __init__(self):
        self.acted, self.kept = [], []

    def act(self, planned, _fence, _deadline, states):
        self.kept.append([policy.key for policy, _ in states])
        self.acted.append([policy.key for policy, _ in planned])
        return tuple(Outcome(policy.key, "publish", Result.DONE, "seq 1") for policy, _ in planned)


class Leads:
    def __init__(self, fence):
        self._fence = fence

    def fence(self):
        return self._fence


class Log:
    def __init__(self):
        self.lines = []

    def _keep(self, event, **fields):
        self.lines.append((event, fields))

    info = warning = error = _keep

    def events(self, event):
        return [fields for name, fields in self.lines if name == event]


LEADING = Fence(0, lambda: True)


class Turn:
    """A loop, and what became of its ticks."""

    def __init__(self, fence=LEADING, actor=True, **observed):
        self.log, self.actor, self.metrics = Log(), Acts() if actor else None, Metrics()
        self.observer = Observes(**observed)
        self.reporter = TickReporter(
            log=self.log,
            metrics=self.metrics,
            health=Health(15.0),
            systems=("Prometheus", "Redis"),
        )
        self.loop = Loop(self.observer, self.actor, Leads(fence), self.reporter, now=lambda: AT)

    def tick(self, *policies):
        return self.loop.tick(policies, Deadline.after(10.0, VirtualClock()))

    def count(self, result):
        return self.metrics.ticks.labels(result)._value.get()


@pytest.fixture
def decides(monkeypatch):
    """Replaces decide() by one that publishes; a policy whose key is in the returned set meets a bug."""
    broken = set()

    def decide(policy, service, _memory):
        if policy.key in broken:
            raise ZeroDivisionError("no weights")
        return Plan(policy.key, service.at, Publish((), None, panic=False, valid_for_seconds=60)), PolicyState(
            at=service.at
        )

    monkeypatch.setattr(loop_module, "decide", decide)
    return broken


def test_a_bug_in_one_policys_decision_holds_that_policy_and_no_other(decides):
    decides.add(ONE.key)
    turn = Turn()
    report = turn.tick(ONE, TWO)
    plans = {plan.policy: plan for plan in report.plans}
    assert plans[ONE.key].publish is None
    assert [hold.field for hold in plans[ONE.key].holds] == ["everything"]
    assert plans[TWO.key].publish is not None
    assert [str(bug) for bug in report.bugs] == ["no weights"]
    (line,) = turn.log.events("bug")
    assert isinstance(line["exc_info"], ZeroDivisionError)
    assert turn.count("failed") == 1


def test_exception_in_a_decision_leaves_the_state_unchanged(decides):
    turn = Turn()
    turn.tick(ONE)
    remembered = turn.loop.states[ONE.key]
    decides.add(ONE.key)
    turn.tick(ONE)
    assert turn.loop.states[ONE.key] is remembered


@pytest.mark.usefixtures("decides")
def test_a_policy_in_observe_mode_is_decided_and_not_acted_on():
    watched = make_policy("watched", mode="observe")
    turn = Turn()
    report = turn.tick(watched, TWO)
    assert turn.actor.acted == [[TWO.key]]
    assert {plan.policy for plan in report.plans} == {watched.key, TWO.key}
    assert report.acted == {TWO.key}


@pytest.mark.usefixtures("decides")
def test_a_standby_acts_on_nothing_and_still_decides():
    turn = Turn(fence=None)
    report = turn.tick(ONE)
    assert turn.actor.acted == []
    assert (len(report.plans), report.outcomes, report.acted) == (1, (), frozenset())
    assert not turn.loop.leads()


@pytest.mark.usefixtures("decides")
def test_policy_of_another_shard_is_decided_but_not_applied():
    turn = Turn(fence=Fence(3, lambda: True, covers=lambda policy: policy == TWO.key))
    report = turn.tick(ONE, TWO)
    assert turn.actor.acted == [[TWO.key]]
    assert (len(report.plans), report.acted) == (2, {TWO.key})
    assert turn.actor.kept == [[TWO.key]], "what another replica remembers stays"


@pytest.mark.usefixtures("decides")
def test_dry_run_applies_nothing():
    report = Turn(actor=False).tick(ONE)
    assert (report.outcomes, report.acted) == ((), frozenset())


@pytest.mark.usefixtures("decides")
def test_observing_may_take_half_of_the_tick():
    turn = Turn()
    turn.tick(ONE)
    assert turn.observer.deadlines[0].remaining_seconds() == 5.0


@pytest.mark.usefixtures("decides")
def test_state_of_a_removed_policy_is_dropped():
    turn = Turn()
    turn.tick(ONE, TWO)
    turn.loop.retain_only([TWO.key])
    assert list(turn.loop.states) == [TWO.key]


# What is told


def report_of(plan, outcomes=(), problems=(), service=None):
    service = service or ServiceSnapshot(plan.policy, plan.at, ())
    return TickReport(plan.at, Snapshot(plan.at, {plan.policy: service}, problems), (plan,), outcomes, (), frozenset())


def told(turn, *reports):
    for report in reports:
        turn.reporter.explain(report)
    return [fields["sentence"] for fields in turn.log.events("decision")]


def test_hold_is_logged_when_it_begins_and_ends():
    held = Plan(ONE.key, AT, holds=(Hold("limit", Code.MissingData(what="1 s")),))
    still = Plan(ONE.key, AT, holds=(Hold("limit", Code.MissingData(what="2 s")),))
    over = Plan(ONE.key, AT)
    assert told(Turn(), *map(report_of, (over, held, still, over, over))) == [
        "held limit (missing data: 1 s)",
        "no change",
    ]


def test_unappliable_change_is_logged_once():
    plan = Plan(ONE.key, AT, changes=(Change("maxReplicas", 10, 11, Code.BelowRange(floor=11)),))
    failed = (Outcome(ONE.key, "hpa", Result.FAILED, "403 Forbidden", "Kubernetes"),)
    turn = Turn()
    assert len(told(turn, *[report_of(plan, failed)] * 4)) == 1
    (problem,) = turn.log.events("problem")
    line = "Kubernetes: policy models/one: 403 Forbidden"
    assert problem == {"system": "Kubernetes", "policy": "models/one", "message": line}


def test_each_new_change_is_logged():
    plans = [Plan(ONE.key, AT, changes=(Change("limit", n, n + 1, Code.LimitReached()),)) for n in range(3)]
    assert len(told(Turn(), *map(report_of, plans))) == 3


def test_failure_of_ten_policies_is_logged_as_one_line():
    plan = Plan(ONE.key, AT)
    failed = tuple(Outcome(f"models/{n}", "publish", Result.FAILED, "refused", "Redis") for n in range(10))
    turn = Turn()
    told(turn, report_of(plan, failed))
    assert [p["message"] for p in turn.log.events("problem")] == ["Redis: refused"]


def test_identical_failures_are_logged_once_while_other_policies_succeed():
    plan = Plan(ONE.key, AT)
    failed = tuple(Outcome(f"models/{n}", "publish", Result.FAILED, "no time left", "Redis") for n in range(30))
    of_all = Outcome("", "state", Result.FAILED, "no time left", "Redis")
    turn = Turn()
    told(turn, report_of(plan, (*failed, of_all, Outcome(ONE.key, "publish", Result.DONE))))
    (line,) = turn.log.events("problem")
    assert line["message"] == "Redis: 30 policies, such as models/29: no time left"
    assert turn.metrics.up.labels("Redis")._value.get() == 1


def sampled(sample, ready=True):
    instances = (Instance("a", "http://a", {Signal.RATE: sample}, ready=ready),)
    return report_of(Plan(ONE.key, AT), service=ServiceSnapshot(ONE.key, AT, instances))


@pytest.mark.parametrize(
    ("sample", "says"),
    [
        (Invalid("not a finite number: nan"), "no fresh sample of a: invalid (not a finite number: nan)"),
        (Absent("no series answered"), "no fresh sample of a: no data (no series answered)"),
    ],
    ids=["nan", "absent"],
)
def test_silent_instance_and_its_recovery_are_each_logged_once(sample, says):
    turn = Turn()
    told(turn, sampled(Fresh(1.0, 0.0)), *[sampled(sample)] * 3, sampled(Fresh(1.0, 0.0)))
    (problem,) = turn.log.events("problem")
    assert (problem["system"], problem["policy"]) == ("Prometheus", ONE.key)
    assert says in problem["message"]
    assert len(turn.log.events("recovered")) == 1


def test_single_tick_without_samples_is_not_logged():
    turn = Turn()
    told(turn, *[sampled(Fresh(1.0, 0.0)), sampled(Absent("a missed scrape"))] * 3)
    assert turn.log.events("problem") == []


def test_unready_or_never_reporting_instance_is_not_logged():
    turn = Turn()
    told(turn, sampled(Absent("none")), sampled(Fresh(1.0, 0.0)), *[sampled(Absent("none"), ready=False)] * 3)
    assert turn.log.events("problem") == []


def test_policy_problem_neither_counts_as_nor_hides_a_system_outage():
    turn = Turn()
    own = Problem("Prometheus", "signal cpu: parse error", policy=ONE.key)
    plan = Plan(ONE.key, AT)
    told(turn, report_of(plan, problems=(own,)))
    assert turn.metrics.up.labels("Prometheus")._value.get() == 1
    told(turn, report_of(plan, problems=(Problem("Prometheus", "refused"),)))
    assert turn.metrics.up.labels("Prometheus")._value.get() == 0
    told(turn, report_of(plan, problems=(own,)), report_of(plan))
    assert [(event, fields.get("policy")) for event, fields in turn.log.lines] == [
        ("problem", ONE.key),
        ("problem", None),
        ("recovered", None),
        ("recovered", ONE.key),
    ]


class Recalls:
    """Has an answer from the second tick on."""

    def __init__(self):
        self.begun, self.found = [], None

    def begin(self, policy):
        self.begun.append(policy.key)
        hour = tuple((AT - 60.0 * n, 5.0) for n in range(60, 0, -1))
        self.found = ReplicasState(
            capacity=CapacityState(AT, capacity=7.0), arrivals=ArrivalsState(AT, rate_history=hour)
        )

    def take(self, _policy):
        found, self.found = self.found, None
        return found


def test_policy_without_learned_state_is_warm_started_from_history():
    turn, policy = Turn(), make_policy("one", scaling={"scaleTargetRef": {"name": "one"}})
    turn.loop.warm_start = recalls = Recalls()
    for _ in range(3):
        turn.tick(policy)
    learned = turn.loop.states[policy.key].replicas
    assert learned.capacity.capacity == 7.0
    assert len(learned.arrivals.rate_history) == 60
    assert recalls.begun == [policy.key]


def test_standby_does_not_warm_start():
    turn = Turn(fence=None)
    turn.loop.warm_start = recalls = Recalls()
    turn.tick(make_policy("one", scaling={"scaleTargetRef": {"name": "one"}}))
    assert recalls.begun == []
