"""Workers follow their list, in a closed loop through `decide()`."""

from dataclasses import replace

import pytest
from support.decide.tables import table
from support.stored_data import rewritten_by_previous_release

from lab.simulations.scaling.backlog.scalers import Trimtab
from lab.simulations.scaling.backlog.scenes import BacklogScene, Load
from lab.simulations.scaling.backlog.workers import WorkerFleet
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.clients.state_codec import decode_state, encode_state
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.reason import Code
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import Known, QueueView, ScaleView, Unknown

TICK_SECONDS = 15.0
FOR_EVER = 1e9


def paced(rps, start=0.0, end=7200.0):
    return [start + number / rps for number in range(round(rps * (end - start)))]


class Service(Trimtab):
    """Workers of one thread that start in 30 s, under a target of a minute. Their number follows the HPA's minimum."""

    def __init__(
        self, arrivals, *, seconds=1.0, replicas=1, dependency=0, broker="list", most=100, traits=(), **options
    ):
        durations = [seconds(at) if callable(seconds) else seconds for at in arrivals]
        scene = BacklogScene(0, Load.STEADY, broker, 1, 30.0, 60, replicas, most, dependency, arrivals, durations)
        scene = replace(scene, **dict(traits))
        super().__init__(scene, **options)
        self.fleet = WorkerFleet(scene, replicas, has_metrics=options.get("has_metrics", False))
        self.sizes = []
        self.codes = set()
        self.edit = lambda service: service

    def with_spec(self, **sections):
        spec = {"backlog": {"list": "tasks"}, "slo": {"latency": "1m"}, "scaling": SCALING} | sections
        document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": "m", "namespace": "models"}}
        self._policy = LoadPolicy.model_validate(document | {"spec": spec})
        return self

    def _observe(self, fleet):
        return self.edit(super()._observe(fleet))

    def run(self, minutes):
        for _ in range(round(60 * minutes / TICK_SECONDS)):
            self.fleet.run_until(self.fleet.now + TICK_SECONDS)
            self.fleet.resize(self(self.fleet).min_replicas)
            self.sizes.append(len(self.fleet.workers))
            reasons = [each.reason for each in (*self.plan.changes, *self.plan.holds)]
            self.codes |= {each.code for reason in reasons for each in (reason, *reason.more)}
        return self


SCALING = {"scaleTargetRef": {"name": "m"}, "minReplicas": 1, "maxReplicas": 100}
OWN_SIGNALS = {name: {"query": "sum by ($by) (tasks{$selector})"} for name in ("rate", "latency", "inFlight")}
INSTANCES = {"selector": {"service": "m"}, "endpoint": "http://{pod_ip}:80"}


@table("options", {"the flow": {}, "only the length": {"is_length_only": True}, "prefetch": {"broker": "celery"}})
def test_one_worker_with_four_times_its_load_catches_up_far_below_the_maximum(options):
    service = Service(paced(4.0), **options).run(minutes=15)
    assert service.fleet.listed <= 4 * 12
    assert 4 <= service.sizes[-1] <= max(service.sizes) <= 24


def test_the_plan_shows_the_arrivals_the_backlog_and_the_speed_of_a_replica():
    demand = Service(paced(4.0)).run(minutes=0.5).plan.demand
    assert (demand.unit, demand.capacity, demand.backlog.waiting) == ("tasks/s", 1.0, 90)
    assert demand.arriving == pytest.approx(4.0, rel=0.15)


def test_the_replicas_for_a_backlog_leave_and_those_for_the_arrivals_stay():
    service = Service(paced(4.0)).run(minutes=8)
    assert 4 <= service.sizes[-1] < max(service.sizes) <= 6


def test_a_dropped_batch_gets_all_its_replicas_within_one_startup():
    service = Service([*paced(0.5, end=300.0), *2000 * [300.0]]).with_spec(scaling=SCALING | {"warmUp": "30s"})
    assert service.run(minutes=6).sizes[-1] > 44  # beyond three of the policy's steps


def test_slow_tasks_add_replicas_before_any_has_left():
    assert Service(20 * [1.0], seconds=600.0).run(minutes=0.5).sizes[-1] == 2


def test_a_calm_fleet_shrinks_slowly_and_by_one_replica_at_a_time():
    sizes = list(dict.fromkeys(Service([], replicas=10).run(minutes=60).sizes))
    assert sizes == [10, 9, 8, 7, 6, 5, 4, 3, 2]


def test_threaded_workers_of_a_plain_list_keep_the_replicas_of_a_load_that_has_stepped_up():
    arrivals = [*paced(0.2, end=300.0), *paced(8 * 8 / 30.0, start=300.0)]
    service = Service(arrivals, seconds=30.0, traits={"threads": 8, "target_seconds": 120}).run(minutes=8)
    assert min(service.run(minutes=8).sizes[32:]) >= 0.8 * 8


@pytest.mark.parametrize("threads", [1, 4])
def test_half_idle_workers_that_acknowledge_late_do_not_grow(threads):
    traits = {"threads": threads, "late_multiplier": 1}
    service = Service(paced(threads / 20.0), seconds=30.0, replicas=3, broker="celery", traits=traits)
    assert max(service.run(minutes=10).sizes) == 3


@pytest.mark.parametrize("broker", ["celery", "rq", "list"])
def test_pods_that_load_a_model_after_they_are_ready_are_not_taken_for_a_dependency(broker):
    service = Service(paced(4.0, start=60.0), broker=broker, traits={"load_seconds": 75.0}).run(minutes=10)
    assert Code.WorkersDoNotHelp not in service.codes
    assert service.sizes[-1] >= 4


@pytest.mark.parametrize(("broker", "seconds"), [("celery", 105.0), ("rq", 105.0), ("list", 30.0)])
def test_the_learned_startup_ends_when_a_pod_is_seen_to_consume(broker, seconds):
    service = Service(paced(4.0, start=60.0), broker=broker, traits={"load_seconds": 75.0}).run(minutes=5)
    assert service._state.replicas.warm_ups[-1].seconds == seconds


def test_a_size_beyond_the_maximum_does_not_delay_the_way_down():
    service = Service(paced(50.0, end=120.0), replicas=5, most=5).run(minutes=2)
    service.edit = lambda seen: replace(seen, backlog=Known(BacklogView(0)), queue=Known(QueueView(0, 0)))
    assert service.run(minutes=30).sizes[-1] < 5


def test_a_wake_does_not_return_to_the_size_before_the_sleep():
    service = Service([], replicas=10).run(minutes=1)
    service.edit = lambda seen: replace(seen, instances=(), scale=Known(ScaleView(0, 0)))
    assert service.run(minutes=0.25)._state.replicas.backlog.lasting_replicas == 1


@table(
    ("seconds", "most"),
    {"from the start": (FOR_EVER, 4), "after a while": (lambda at: 0.4 if at < 60.0 else FOR_EVER, 4)},
)
def test_workers_that_hang_do_not_reach_the_maximum(seconds, most):
    service = Service(paced(2.0), seconds=seconds).run(minutes=20)
    assert max(service.sizes) == most
    assert Code.NothingLeaves in service.codes


def test_a_saturated_dependency_returns_the_fleet_to_its_useful_size_and_is_tried_again():
    service = Service(paced(3.0), dependency=2).run(minutes=7)
    assert service.sizes[-1] <= 4 < max(service.sizes)
    assert Code.WorkersDoNotHelp in service.codes
    assert service.run(minutes=15).sizes[-1] > service.sizes[27]


def test_an_overload_names_the_tasks_that_run():
    service = Service(paced(4.0), most=2)
    service.edit = lambda seen: replace(seen, backlog=Known(replace(seen.backlog.value, running=2)))
    assert "while 2 run" in str(service.run(minutes=3).plan.overload.reason)


def test_a_flow_that_is_too_fast_to_follow_is_judged_by_its_length():
    service = Service(paced(4.0))
    service.edit = lambda seen: replace(seen, backlog=Known(replace(seen.backlog.value, flow=None)))
    assert service.run(minutes=10).sizes[-1] >= 4


def test_an_unreadable_backlog_keeps_the_replicas_and_restarts_the_calm():
    service = Service([], replicas=10).run(minutes=1)
    service.edit = lambda seen: replace(seen, backlog=Unknown("timed out"), queue=Unknown("timed out"))
    assert set(service.run(minutes=30).sizes) == {10}
    assert Code.MissingData in service.codes
    service.edit = lambda seen: seen
    assert set(service.run(minutes=5).sizes) == {10}
    assert service.run(minutes=10).sizes[-1] < 10


@table(
    "sections",
    {
        "routing without a gateway": {
            "routing": {},
            "instances": {"selector": {"service": "m"}, "endpoint": "http://{pod_ip}:80"},
        },
        "signals without a rate": {"signals": {"preset": "kubernetes"}, "instances": {"selector": {"service": "m"}}},
    },
)
def test_a_policy_with_no_better_measure_grows_and_shrinks_by_its_backlog(sections):
    service = Service(paced(4.0, end=180.0)).with_spec(**sections)
    cpu = {Signal.CPU: Fresh(0.1, 1.0)} if "signals" in sections else {}
    service.edit = lambda seen: replace(seen, instances=tuple(replace(pod, signals=cpu) for pod in seen.instances))
    service.run(minutes=60)
    assert Code.BacklogDemand in service.codes
    assert service.sizes[-1] < 4


@table(
    ("options", "sections", "is_sized_by_backlog"),
    {
        "the flow is known": ({}, None, True),
        "only the length is": ({"is_length_only": True}, None, False),
        "they also get requests": ({}, {"signals": OWN_SIGNALS, "instances": INSTANCES, "routing": {}}, False),
        "they are a server's": (
            {},
            {"signals": {"preset": "fastapi"}, "instances": {"selector": {"service": "m"}}},
            False,
        ),
    },
)
def test_metrics_size_workers_only_where_the_backlog_cannot(options, sections, is_sized_by_backlog):
    service = Service(paced(4.0), has_metrics=True, **options)
    if sections:
        service.with_spec(**sections)
    assert service.run(minutes=10).sizes[-1] >= 4
    assert (Code.BacklogDemand in service.codes) is is_sized_by_backlog


def test_workers_with_metrics_keep_their_method_through_an_outage_and_drop_it_with_the_flow():
    service = Service(paced(4.0), has_metrics=True).run(minutes=2)
    service.edit = lambda seen: replace(seen, backlog=Unknown("timed out"), queue=Unknown("timed out"))
    assert service.run(minutes=0.5)._state.replicas.backlog.rates.speed.per_second
    service.edit = lambda seen: replace(seen, backlog=Known(BacklogView(0, why_only_length="equal items")))
    assert service.run(minutes=0.25)._state.replicas.backlog is None


@table(
    "sections",
    {
        "demand is off": {"scaling": SCALING | {"demand": None}},
        "the request queue has work too": {"concurrency": {}, "routing": {}, "instances": INSTANCES},
    },
)
def test_a_backlog_that_may_not_size_the_fleet_alone_gets_steps(sections):
    service = Service(paced(4.0)).with_spec(**sections).run(minutes=3)
    assert service.sizes[-1] > 1
    assert Code.BacklogDemand not in service.codes


def test_a_restart_of_the_controller_keeps_all_that_was_measured():
    state = Service(paced(3.0), dependency=2).run(minutes=1)._state
    assert state.replicas.backlog.growth.departures
    assert decode_state(encode_state("models/m", state), "models/m", 1e9).replicas == state.replicas


@pytest.mark.integration
def test_a_rollback_and_another_upgrade_go_on_from_the_running_replicas():
    service = Service(paced(4.0)).run(minutes=10)
    replicas = service.sizes[-1]
    service._state = rewritten_by_previous_release("models/m", service._state)
    assert set(service.run(minutes=3).sizes[-12:]) == {replicas}
