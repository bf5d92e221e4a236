"""The rule for servers with slots, in a closed loop with a simulated fleet."""

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from lab.simulations.scaling.peers.controller import TrimtabBehindGateway
from lab.simulations.scaling.peers.fleet import Fleet
from lab.simulations.scaling.peers.scenes import SlotScene, build_scene
from lab.simulations.scaling.profiles import batching_server, cpu_server
from lab.simulations.scaling.scene import Load, Mix
from trimtab_common.signals import Signal
from trimtab_controller.decide.replicas.methods.slots.queueing import late_share, replicas_for
from trimtab_controller.model.plan import SlotCalculation
from trimtab_controller.model.reason import Code
from trimtab_controller.model.sample import IDLE, Fresh
from trimtab_controller.model.slo_status import slo_status
from trimtab_controller.model.snapshot import Known, QueueView, ServiceSnapshot, Unknown, known
from trimtab_controller.model.traffic import EndpointTraffic

type Edit = Callable[[ServiceSnapshot, Fleet], ServiceSnapshot]
FASTAPI = {"preset": "fastapi"}


class Run(TrimtabBehindGateway):
    """A finished run, in which `edit` has changed each snapshot."""

    def __init__(
        self, scene: SlotScene, edit: Edit = lambda seen, _: seen, *, knows_slots: bool = True, **sections: Any
    ) -> None:
        super().__init__(scene.scene, scene.slots if knows_slots else None, **sections)
        self._edit = edit
        self.fleet = Fleet(scene, enforces_slots=knows_slots).run(self)
        self.sizes = self.fleet.sizes
        self.holds = {hold.reason.code for plan in self.plans for hold in plan.holds}

    def observe(self, fleet: Fleet) -> ServiceSnapshot:
        return self._edit(super().observe(fleet), fleet)

    def replicas_at(self, at: float) -> int:
        return self.sizes[int(at / self.period_seconds) - 1]


def steady(**options: Any) -> SlotScene:
    """Return a quarter of an hour with three busy slots."""
    return build_scene(lambda _: 1.0, 3.0, 15.0, **{"hours": 0.25, **options})


def changed(scene: SlotScene, **fields: Any) -> SlotScene:
    return scene._replace(scene=replace(scene.scene, **fields))


def with_traffic(seen: ServiceSnapshot, **fields: Any) -> ServiceSnapshot:
    traffic = known(seen.traffic)
    assert traffic is not None
    return replace(seen, traffic=Known(replace(traffic, **fields)))


def with_totals(seen: ServiceSnapshot, **fields: Any) -> ServiceSnapshot:
    traffic = known(seen.traffic)
    assert traffic is not None
    return with_traffic(seen, totals=replace(traffic.totals, **fields))


def servers_report(rps: float) -> Edit:
    def edit(seen: ServiceSnapshot, fleet: Fleet) -> ServiceSnapshot:
        values = {Signal.RATE: rps / len(fleet.ready), Signal.LATENCY: 3.0, Signal.LATENCY_QUANTILE: 4.0}
        signals = {signal: Fresh(value, 1.0) for signal, value in values.items()}
        return replace(seen, instances=tuple(replace(pod, signals=signals) for pod in seen.instances))

    return edit


@pytest.mark.parametrize(
    ("slots", "busy", "expected"),
    [(1, 0.5, 0.5), (2, 1.0, 1 / 3), (110, 100.0, 0.237), (2, 2.0, 1.0)],
    ids=["one-slot", "two-slots", "large", "full"],
)
def test_the_share_that_waits_follows_erlangs_formula(slots: int, busy: float, expected: float) -> None:
    assert late_share(slots, busy, 0.0) == pytest.approx(expected, abs=1e-3)


def test_the_margin_expects_shorter_waits_than_exponential_durations_cause() -> None:
    assert late_share(4, 3.0, 2.5) > 0.025
    assert replicas_for(3.0, 1, 2.5, 0.025) == 4


@pytest.mark.parametrize(("waiting", "is_backlog"), [(15, False), (40, True)])
def test_only_a_queue_beyond_the_usual_wait_adds_replicas(waiting: int, is_backlog: bool) -> None:
    scene = build_scene(lambda _: 1.0, 10.0, 50.0, hours=0.2)
    run = Run(scene, lambda seen, fleet: with_traffic(seen, waiting=waiting, running=12) if fleet.at > 690 else seen)
    assert (run.sizes[-1] > 1.3 * run.replicas_at(690)) == is_backlog


def after_a_rise(factor: float, ticks: int, *, waiting: int = 0) -> int:
    """Return the size of a fleet of nine, after its exact counts have shown 7 busy slots and then a rise."""
    scene = changed(build_scene(lambda _: 0.0, 3.0, 10.0, hours=(60 + ticks) / 240), initial_replicas=9)

    def edit(seen: ServiceSnapshot, fleet: Fleet) -> ServiceSnapshot:
        count = round(2.34 * (fleet.at + (factor - 1.0) * max(fleet.at - 900.0, 0.0)))
        seen = with_totals(seen, arrivals=count, completions=count, busy_seconds=3.0 * count)
        return with_traffic(seen, running=9, waiting=waiting if fleet.at > 900.0 else 0)

    scaling = {"scaleTargetRef": {"name": "m"}, "minReplicas": 2, "maxReplicas": 20, "warmUp": "180s"}
    return Run(scene, edit, scaling=scaling).sizes[-1]


@pytest.mark.parametrize(
    ("factor", "ticks", "waiting", "grows"),
    [(1.12, 12, 0, False), (1.12, 140, 0, True), (1.35, 12, 0, True), (1.12, 12, 40, True)],
    ids=["within-the-noise", "lasting", "beyond-the-noise", "with-a-backlog"],
)
def test_a_rise_starts_a_replica_only_if_chance_does_not_explain_it(
    factor: float, ticks: int, waiting: int, grows: bool
) -> None:
    replicas = after_a_rise(factor, ticks, waiting=waiting)
    assert replicas > 9 if grows else replicas == 9


@pytest.mark.parametrize("knows_slots", [True, False], ids=["known-slots", "unknown-slots"])
@pytest.mark.parametrize("slo_seconds", [15.0, 4.0], ids=["drained-in-time", "all-at-once"])
def test_a_backlog_is_a_term_of_its_own_and_the_summary_adds_up(knows_slots: bool, slo_seconds: float) -> None:
    def edit(seen: ServiceSnapshot, fleet: Fleet) -> ServiceSnapshot:
        return with_traffic(seen, waiting=900, running=len(fleet.ready)) if fleet.at > 340 else seen

    scene = build_scene(lambda _: 1.0, 3.0, slo_seconds, hours=0.1, startup_seconds=5.0)
    demand = Run(scene, edit, knows_slots=knows_slots).plans[-1].demand
    terms = re.match(r"\((\S+) requests/s arriving \+ (\S+) requests/s to clear 9.* x (\S+) margin", str(demand))
    arriving, draining, margin = map(float, terms.groups())
    assert 1.0 <= margin < 1.1
    assert (arriving + draining) * margin / demand.capacity == pytest.approx(demand.replicas, rel=0.02)
    assert demand.arriving * demand.margin / demand.capacity == pytest.approx(demand.replicas)


def test_the_calculation_fits_one_line() -> None:
    calculation = SlotCalculation("requests/s", 2.0, 4 / 3, 2 / 3, 4, 3.0, 2.0, 0)
    assert str(calculation) == "2 requests/s arriving x 3 s each x 1.33 margin / 2 slots per replica = 4 replicas"


@pytest.mark.slow(except_for=["four-slots"])
@pytest.mark.parametrize("slots", [1, 4], ids=["one-slot", "four-slots"])
def test_a_steady_load_of_five_minute_jobs_is_never_cut(slots: int) -> None:
    run = Run(build_scene(lambda _: 1 / 60, 300.0, 1200.0, hours=1.5, slots=slots, are_jobs=True))
    assert run.fleet.cut == 0
    assert run.fleet.miss_ratio == 0.0
    assert max(run.sizes) <= 12
    assert run.fleet.hours < 1.5 * 9


@pytest.mark.slow(except_for=["four-slots"])
@pytest.mark.parametrize("slots", [1, 4], ids=["one-slot", "four-slots"])
def test_replicas_stay_until_their_last_jobs_end(slots: int) -> None:
    scene = changed(steady(slots=slots, are_jobs=True), initial_replicas=8)
    long_jobs = [Load(0.3, Mix(0.0, 40_000.0))]
    run = Run(changed(scene, loads=[*scene.scene.loads[:8], *long_jobs, *[Load(0.0, Mix(0.0, 1.0))] * 190]))
    assert run.fleet.cut == 0
    assert run.sizes[-1] == 1


@pytest.mark.slow(except_for=["stated-3s", "unknown-20s"])
@pytest.mark.parametrize(("seconds", "within"), [(3.0, 30.0), (20.0, 45.0)], ids=["3s", "20s"])
@pytest.mark.parametrize("knows_slots", [True, False], ids=["stated", "unknown"])
def test_a_sixfold_step_gets_its_replicas_at_once(seconds: float, within: float, knows_slots: bool) -> None:
    scene = build_scene(lambda at: (2.0 if at < 600 else 12.0) / seconds, seconds, 3.0 * seconds, hours=0.2)
    run = Run(scene, knows_slots=knows_slots)
    assert run.replicas_at(600.0) <= 6
    assert run.replicas_at(600.0 + within) >= 12


def test_open_requests_add_replicas_before_the_servers_metrics_show_them() -> None:
    scene = build_scene(lambda at: 1.0 if at < 120 else 6.0, 3.0, 15.0, hours=0.05)
    assert Run(scene, servers_report(1.0), knows_slots=False, signals=FASTAPI).replicas_at(165.0) >= 18


def test_a_server_with_unknown_slots_does_not_grow_while_nothing_waits() -> None:
    scene = build_scene(lambda at: 0.2 + at / 150, 1.0, 5.0, hours=0.25, slots=64)
    assert max(Run(scene, knows_slots=False).sizes) <= 3


@pytest.mark.slow(except_for=["unknown-hung", "stated-slow-dependency"])
@pytest.mark.parametrize(
    ("factor", "first_tick", "hold"),
    [(10.0, 20, Code.RequestsSlowedDown), (1e6, 20, Code.RequestsSlowedDown), (1e6, 0, Code.NothingSucceeds)],
    ids=["slow-dependency", "hung", "hung-from-the-start"],
)
@pytest.mark.parametrize("knows_slots", [True, False], ids=["stated", "unknown"])
def test_a_fault_does_not_take_the_fleet_to_its_maximum(
    factor: float, first_tick: int, hold: Code, knows_slots: bool
) -> None:
    scene = steady()
    loads = [*scene.scene.loads[:first_tick], *[Load(1.0, Mix(0.0, 100.0 * factor))] * 60]
    run = Run(changed(scene, loads=loads), knows_slots=knows_slots)
    assert max(run.sizes) <= 12
    assert hold in run.holds


def test_longer_requests_get_their_replicas_if_no_target_is_stated() -> None:
    scene = steady()
    loads = [*scene.scene.loads[:20], *[Load(1.0, Mix(0.0, 600.0))] * 30]
    run = Run(changed(scene, loads=loads), slo={})
    assert run.sizes[-1] >= 18
    assert Code.RequestsSlowedDown not in run.holds


@pytest.mark.slow(except_for=["60s-with-a-target"])
@pytest.mark.parametrize("sections", [{}, {"slo": {}}], ids=["with-a-target", "without"])
@pytest.mark.parametrize("seconds", [2.0, 60.0], ids=["2s", "60s"])
def test_unknown_slots_do_not_count_as_one(seconds: float, sections: dict[str, Any]) -> None:
    scene = build_scene(lambda _: 10.0 / seconds, seconds, 5.0 * seconds, hours=0.25, slots=64)
    assert max(Run(scene, knows_slots=False, **sections).sizes) == 1


@pytest.mark.slow(except_for=["60s-without"])
@pytest.mark.parametrize("sections", [{}, {"slo": {}}], ids=["with-a-target", "without"])
@pytest.mark.parametrize("seconds", [2.0, 60.0], ids=["2s", "60s"])
def test_unknown_slots_that_are_overloaded_from_the_start_get_replicas(
    seconds: float, sections: dict[str, Any]
) -> None:
    scene = changed(build_scene(lambda _: 5.0 / seconds, seconds, 5.0 * seconds, hours=0.25), initial_replicas=1)
    assert Run(scene, knows_slots=False, **sections).replicas_at(60.0 + 10.0 * seconds) >= 5


@pytest.mark.parametrize("waits_in_gateway", [True, False], ids=["in-the-gateway", "in-the-server"])
def test_a_burst_starts_only_replicas_that_can_take_it(waits_in_gateway: bool) -> None:
    scene = build_scene(lambda at: 0.01 if at < 900 else 2.0 * (at < 915), 10.0, 60.0, hours=0.4)
    fleet = Fleet(scene, enforces_slots=waits_in_gateway).run(TrimtabBehindGateway(scene.scene, 1))
    assert (max(fleet.sizes[59:]) > fleet.sizes[58]) is waits_in_gateway


@pytest.mark.parametrize(("served_rps", "grows"), [(1.0, False), (4.0, True)], ids=["same-load", "more-load"])
def test_a_gap_in_the_reports_adds_replicas_only_for_more_load(served_rps: float, grows: bool) -> None:
    def edit(seen: ServiceSnapshot, fleet: Fleet) -> ServiceSnapshot:
        if fleet.at <= 720.0:
            return servers_report(3.0 if fleet.at < 300.0 else 1.0)(seen, fleet)
        return GAPS["silent"](servers_report(served_rps)(seen, fleet), fleet)

    run = Run(build_scene(lambda at: 3.0 if at < 300 else 1.0, 3.0, 15.0, hours=0.25), edit, signals=FASTAPI)
    assert run.replicas_at(720.0) < run.replicas_at(300.0)
    assert isinstance(run.plans[-1].demand, SlotCalculation) is not grows
    assert grows or set(run.sizes[47:]) == {run.replicas_at(720.0)}


@pytest.mark.parametrize("learned", [None, 1.0], ids=["unknown", "learned"])
def test_idle_sockets_add_no_replicas(learned: float | None) -> None:
    def open_sockets(seen: ServiceSnapshot, _: Fleet) -> ServiceSnapshot:
        return with_traffic(seen, running=8, slots=learned, endpoints={"m-0": EndpointTraffic(8, sockets=8)})

    run = Run(build_scene(lambda _: 0.0, 3.0, 15.0, hours=0.1), open_sockets, knows_slots=False)
    assert max(run.sizes) == 1
    assert run.holds & {Code.SlotsNotKnown, Code.QueuedInServers} == {Code.SlotsNotKnown}


@pytest.mark.parametrize(
    ("rps", "slo", "status"),
    [(0.0, {}, "idle"), (2.0, {}, "unset"), (2.0, {"latency": "9s"}, "unknown")],
    ids=["no-requests", "no-target", "only-jobs"],
)
def test_a_busy_service_without_a_measured_latency_is_not_idle(rps: float, slo: dict[str, str], status: str) -> None:
    def measure(seen: ServiceSnapshot, _: Fleet) -> ServiceSnapshot:
        signals = {Signal.RATE: Fresh(rps, 0.0), Signal.LATENCY: IDLE}
        return replace(seen, instances=tuple(replace(pod, signals=signals) for pod in seen.instances))

    assert slo_status(Run(steady(hours=0.02), measure, slo=slo).plans[-1].level)[0] == status


def test_a_paused_backlog_adds_no_replicas() -> None:
    def pause(seen: ServiceSnapshot, fleet: Fleet) -> ServiceSnapshot:
        fleet.is_paused = fleet.at >= 120.0
        return seen

    run = Run(build_scene(lambda at: 1.0 if at < 180 else 6.0, 3.0, 15.0, hours=0.1, are_jobs=True), pause)
    assert max(run.sizes) == max(run.sizes[:8])
    assert Code.BacklogBlocked in run.holds


def test_an_oversized_fleet_is_watched_for_five_minutes_before_it_shrinks() -> None:
    run = Run(changed(steady(), initial_replicas=12))
    assert run.replicas_at(300.0) == 12
    assert 4 <= run.sizes[-1] <= 5


@pytest.mark.slow
def test_a_healthy_batching_fleet_with_unknown_slots_does_not_multiply() -> None:
    scenes = (
        build_scene(lambda _: 1.5, 15.0, 30.0, hours=1.0, slots=8, startup_seconds=90.0, seed=n) for n in (1, 2, 3)
    )
    profile = batching_server(5.0, 30.0, 8, 15.0)
    fleets = [Run(changed(scene, profile=profile, initial_replicas=4), knows_slots=False).fleet for scene in scenes]
    assert sum(fleet.hours for fleet in fleets) <= 1.3 * 4 * len(fleets)
    assert max(fleet.miss_ratio for fleet in fleets) <= 0.05


def test_overstated_slots_do_not_collapse_a_busy_fleet() -> None:
    run = Run(changed(steady(slots=32, hours=1.0), profile=cpu_server(3.0, 15.0, 1), initial_replicas=5))
    assert min(run.sizes) >= 3
    assert run.fleet.miss_ratio <= 0.05


GAPS: dict[str, Edit] = {
    "silent": lambda seen, _: replace(seen, traffic=Known(None)),
    "unreadable": lambda seen, _: replace(seen, traffic=Unknown("timeout")),
    "partial": lambda seen, _: with_traffic(seen, missing="a gateway is too old to report"),
    "failing": lambda seen, fleet: with_totals(seen, completions=0, failures=fleet.completed),
}


@pytest.mark.slow(except_for=["bare-failing", "bare-unreadable", "bare-partial"])
@pytest.mark.parametrize("gap", GAPS)
@pytest.mark.parametrize("sections", [{}, {"signals": FASTAPI}], ids=["bare", "with-metrics"])
def test_missing_gateway_data_is_not_low_load(gap: str, sections: dict[str, Any]) -> None:
    def edit(seen: ServiceSnapshot, fleet: Fleet) -> ServiceSnapshot:
        seen = servers_report(1.0)(seen, fleet) if sections else seen
        return GAPS[gap](seen, fleet) if fleet.at > 120.0 else seen

    assert min(Run(changed(steady(), initial_replicas=12), edit, **sections).sizes) == 12


@pytest.mark.parametrize("returned", [0, 4], ids=["taken once", "taken again"])
def test_jobs_that_return_to_their_queue_keep_no_replicas_after_a_burst(returned: int) -> None:
    """Ten jobs of 40 s are queued at the first reading, and have ended two minutes later."""

    def edit(seen: ServiceSnapshot, fleet: Fleet) -> ServiceSnapshot:
        done = min(int(fleet.at - 15.0) // 12, 10)
        again = min(done, returned)
        seen = with_totals(seen, arrivals=done + again, returned_jobs=again, completions=done, busy_seconds=40.0 * done)
        return replace(seen, jobs=Known(QueueView(10 - done, 0)))

    scene = changed(build_scene(lambda _: 0.0, 40.0, 100.0, hours=1 / 6, are_jobs=True), initial_replicas=4)
    assert Run(scene, edit).sizes[-1] == 1


FALSE_LOADS: dict[str, Edit] = {
    "invalid-requests": lambda seen, fleet: with_totals(seen, arrivals=20 * fleet.arrived),
    "other-counters": lambda seen, fleet: (
        with_totals(seen, since=1.0, arrivals=fleet.arrived + 9000, refusals=9000) if fleet.at > 120.0 else seen
    ),
}


@pytest.mark.parametrize("name", FALSE_LOADS)
def test_arrivals_that_need_no_slot_add_no_replicas(name: str) -> None:
    assert max(Run(steady(hours=0.1), FALSE_LOADS[name]).sizes) <= 7


@pytest.mark.parametrize(("served_rps", "uses_slots"), [(1.0, True), (2.0, False)], ids=["through", "bypassing"])
def test_traffic_that_bypasses_the_gateway_is_taken_from_the_servers(served_rps: float, uses_slots: bool) -> None:
    demand = Run(steady(), servers_report(served_rps), signals=FASTAPI).plans[-1].demand
    assert demand is not None
    assert isinstance(demand, SlotCalculation) is uses_slots
    assert demand.arriving >= 0.9 * served_rps


@pytest.mark.slow(except_for=["missed"])
@pytest.mark.parametrize(
    ("slo_seconds", "startup", "is_kept"),
    [(15.0, 120.0, True), (400.0, 120.0, False), (15.0, 35.0, False)],
    ids=["missed", "met", "quick-startup"],
)
def test_a_surges_replicas_stay_only_if_they_came_too_late(slo_seconds: float, startup: float, is_kept: bool) -> None:
    scene = build_scene(
        lambda at: 1.5 if 600 <= at < 900 else 0.3, 5.0, slo_seconds, hours=0.6, startup_seconds=startup
    )
    assert (Run(scene).sizes[-1] >= 8) is is_kept


@pytest.mark.parametrize("reported", [None, 2.0], ids=["no slots", "a share of the limit"])
def test_the_policys_slots_size_the_fleet_whatever_the_gateways_report(reported: float | None) -> None:
    scene = steady(slots=4)
    stated = {"routing": {}, "concurrency": {"perInstance": 4}}
    run = Run(scene, lambda seen, _: with_traffic(seen, slots=reported), **stated)
    assert run.sizes == Run(scene, **stated).sizes
    assert Code.SlotsNotKnown not in run.holds


def test_a_high_rate_with_a_long_target_counts_in_full() -> None:
    run = Run(build_scene(lambda _: 20.0, 0.2, 120.0, hours=0.05))
    assert run.plans[-1].demand.arriving == pytest.approx(20.0, rel=0.15)


def test_a_server_with_a_queue_keeps_one_idle_replica_for_new_work() -> None:
    def queue_on_one(seen: ServiceSnapshot, _: Fleet) -> ServiceSnapshot:
        return with_traffic(seen, running=20, endpoints={"m-0": EndpointTraffic(20)})

    scene = changed(build_scene(lambda _: 0.1, 1.0, 15.0, hours=0.25), initial_replicas=6)
    assert Run(scene, queue_on_one).sizes[-1] == 2
