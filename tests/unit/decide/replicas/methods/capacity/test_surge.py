"""A surge on servers that count only finished requests: reading the latency's slope, and acting on it."""

from dataclasses import replace
from math import ceil

import pytest
from support.decide.decide_world import NOTHING, hpa, instance, policy, scale, snapshot
from support.decide.tables import service, table, tick_of
from support.stored_data import rewritten_by_previous_release

from trimtab_common.signals import Signal
from trimtab_controller.clients.state_codec import decode_state, encode_state
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.replicas.methods.capacity.latency_slope import record_totals
from trimtab_controller.decide.replicas.methods.capacity.surge import track_surge
from trimtab_controller.model.plan import SurgeCalculation
from trimtab_controller.model.reason import Code
from trimtab_controller.model.replicas_state import CapacityModel
from trimtab_controller.model.sample import Absent
from trimtab_controller.model.snapshot import Known
from trimtab_controller.model.surge_state import ReadyReplicas, ScrapeTotals, SurgeState, TotalsHistory
from trimtab_controller.model.tick_record import demand_report

TICK_SECONDS = 15
WINDOW_TICKS = 4
FULL_RPS = 10.0
STARTUP_TICKS = 4
SCALING = {"scaleTargetRef": {"name": "m"}, "minReplicas": 2, "maxReplicas": 100, "warmUp": "1m"}


class Server:
    """A FIFO queue of a steady flow of requests, which counts only those that it has finished."""

    def __init__(self, name, created_at):
        self.name = name
        self.created_at = created_at
        self.waiting = []  # [arrived at, requests]
        self.scrapes = [(0.0, 0.0)]
        self.is_silent = False

    def serve(self, start, rps, full_rps, delay_seconds):
        finished, seconds = self.scrapes[-1]
        for now in range(start, start + TICK_SECONDS):
            self.waiting.append([now, rps])
            room = full_rps
            while self.waiting and room > 0.0 and self.waiting[0][0] + delay_seconds <= now:
                arrived_at, requests = self.waiting[0]
                served = min(room, requests)
                room -= served
                finished += served
                seconds += served * (now - arrived_at + 1.0 / full_rps)
                self.waiting[:1] = [[arrived_at, requests - served]] if requests > served else []
        self.scrapes.append((finished, seconds))

    def report(self):
        if self.is_silent:
            return instance(self.name, **dict.fromkeys(("rate", "cpu", "latency", "errors"), Absent("no series")))
        finished, seconds = self.scrapes[-1]
        finished_before, seconds_before = self.scrapes[-WINDOW_TICKS - 1 :][0]
        rate = (finished - finished_before) / (WINDOW_TICKS * TICK_SECONDS)
        latency = (seconds - seconds_before) / max(finished - finished_before, 1.0)
        return instance(
            self.name,
            rate=rate,
            cpu=None,
            latency=latency,
            extra={Signal.LATENCY_QUANTILE: latency, Signal.IN_FLIGHT: rate * latency, Signal.ARRIVED: finished},
            optional_signals={Signal.FINISHED: finished, Signal.LATENCY_SUM: seconds},
            created_at=self.created_at,
            ready_at=self.created_at + STARTUP_TICKS * TICK_SECONDS,
        )


class Fleet:
    """Two servers behind round robin, half busy for ten minutes. Their number follows the HPA's minimum."""

    def __init__(self, **scaling):
        self.policy = policy(signals={"preset": "fastapi"}, slo={"latency": "1s"}, scaling=SCALING | scaling)
        self.state = NOTHING
        self.now = 100_000
        self.bounds = hpa(2, 100).value
        self.servers = [Server("m-0", 0), Server("m-1", 0)]
        self.plans = []
        self.sizes = []
        self.run(minutes=10, rps=10.0)
        self.plans.clear()
        self.sizes.clear()

    def run(self, minutes, rps, *, full_rps=FULL_RPS, total_rps=1e9, delay_seconds=0.0):
        """Play a load. `total_rps` is what a shared dependency passes, and `delay_seconds` what a slow one adds."""
        for _ in range(round(60 * minutes / TICK_SECONDS)):
            ready = [each for each in self.servers if each.created_at + STARTUP_TICKS * TICK_SECONDS <= self.now]
            for server in ready:
                server.serve(self.now, rps / len(ready), min(full_rps, total_rps / len(ready)), delay_seconds)
            self.now += TICK_SECONDS
            readings = {"hpa": Known(self.bounds), "scale": scale(len(self.servers))}
            seen = snapshot([server.report() for server in ready], self.now, **readings)
            plan, self.state = decide(self.policy, seen, self.state)
            self._apply(plan)
        return self

    def _apply(self, plan):
        if plan.hpa is not None:
            self.bounds = replace(self.bounds, spec=plan.hpa.after)
        replicas = self.bounds.spec.min_replicas
        new = (Server(f"m-{self.now}-{number}", self.now) for number in range(replicas - len(self.servers)))
        self.servers = [*self.servers[:replicas], *new]
        self.plans.append(plan)
        self.sizes.append(replicas)

    @property
    def surges(self):
        return [plan.demand for plan in self.plans if isinstance(plan.demand, SurgeCalculation)]


@pytest.mark.parametrize("rps", [30.0, 50.0, 80.0])
def test_a_step_is_read_within_a_minute_although_only_20_requests_per_second_finish(rps):
    fleet = Fleet().run(minutes=1, rps=rps)
    assert fleet.surges[-1].arriving == pytest.approx(rps, rel=0.1)
    assert fleet.surges[-1].capacity == pytest.approx(FULL_RPS)
    assert fleet.sizes[-1] >= rps / FULL_RPS / 0.8


def test_the_plan_explains_a_surge_with_the_slope_and_the_division():
    fleet = Fleet().run(minutes=1, rps=50.0)
    assert demand_report(fleet.surges[-1])["summary"] == (
        "the latency of the full replicas grows by 0.60 s each second, which shows "
        "47.1 requests/s arriving x 1.67 margin / 10 requests/s per replica = 8 replicas"
    )
    assert Code.Surge in {change.reason.code for plan in fleet.plans for change in plan.changes}


@pytest.mark.slow(except_for=["50.0"])
@pytest.mark.parametrize("rps", [30.0, 50.0, 80.0])
def test_neither_the_old_latency_nor_the_drain_nor_the_climb_adds_replicas(rps):
    fleet = Fleet().run(minutes=30, rps=rps)
    assert max(fleet.sizes) <= ceil(1.67 * rps / FULL_RPS)
    assert rps / FULL_RPS < fleet.sizes[-1] <= ceil(1.5 * rps / FULL_RPS)
    assert not any(server.waiting for server in fleet.servers)
    assert max(work for _, work in fleet.state.replicas.arrivals.rate_history) == pytest.approx(rps, rel=0.02)
    assert fleet.state.replicas.recent_demand.reserve.headroom == 1.0


def test_a_surge_measures_the_capacity_and_starts_no_trial():
    fleet = Fleet().run(minutes=3, rps=50.0)
    assert fleet.plans[-1].capacity.rps == pytest.approx(0.9 * FULL_RPS)
    assert fleet.state.replicas.capacity.trial is None


def test_stated_steps_bind_during_a_surge():
    assert Fleet(steps={"replicas": 1, "every": "10m"}).run(minutes=3, rps=80.0).sizes[-1] == 3


def test_the_replicas_of_a_short_burst_leave_within_ten_minutes():
    fleet = Fleet().run(minutes=0.75, rps=80.0).run(minutes=10, rps=10.0)
    assert max(fleet.sizes) > 8
    assert fleet.sizes[-1] <= 4


@table(
    "trouble",
    {
        "a slow dependency": {"delay_seconds": 20.0},
        "a full dependency": {"total_rps": 7.0},
        "costlier requests": {"full_rps": 3.0},
    },
)
def test_a_latency_that_rises_under_the_same_load_is_no_surge(trouble):
    assert not Fleet().run(minutes=5, rps=10.0, **trouble).surges


def test_a_surge_during_a_slowdown_stays_within_its_bound():
    fleet = Fleet().run(minutes=3, rps=10.0, total_rps=7.0).run(minutes=8, rps=80.0, total_rps=20.0)
    assert max(surge.replicas for surge in fleet.surges) > 10
    assert max(fleet.sizes) == 6


def test_a_surge_ends_if_its_replicas_are_late_without_being_full():
    fleet = Fleet().run(minutes=6, rps=50.0, total_rps=20.0)
    assert fleet.surges
    assert not isinstance(fleet.plans[-1].demand, SurgeCalculation)


def test_servers_that_answer_again_after_a_surge_show_their_capacity_and_start_no_trial():
    fleet = Fleet()
    first_servers = list(fleet.servers)
    for server in first_servers:
        server.is_silent = True
    fleet.run(minutes=1, rps=50.0)
    fleet.bounds = hpa(8, 100).value
    fleet.run(minutes=5, rps=50.0)
    for server in first_servers:
        server.is_silent = False
    fleet.run(minutes=10, rps=50.0)
    assert fleet.surges[0].capacity == pytest.approx(FULL_RPS, rel=0.15)
    assert max(fleet.sizes) <= 10


SURGE = SurgeState(985.0, arriving_rps=50.0, full_rps=10.0, slope=0.5)


def totals(*intervals):
    """Return a server's scrapes until 1000, from the throughput and the latency of each interval of 15 s."""
    scrapes = [ScrapeTotals(1000.0 - TICK_SECONDS * len(intervals), 0.0, 0.0)]
    for rps, seconds in intervals:
        at, finished, total = scrapes[-1]
        scrapes.append(
            ScrapeTotals(at + TICK_SECONDS, finished + TICK_SECONDS * rps, total + TICK_SECONDS * rps * seconds)
        )
    return tuple(scrapes)


def reporting(name, scrape, **fields):
    signals = {Signal.FINISHED: scrape.finished, Signal.LATENCY_SUM: scrape.seconds}
    return instance(name, cpu=None, optional_signals=signals | fields.pop("optional", {}), **fields)


def continue_surge(late, punctual_rps):
    """Return the surge of ten replicas, of which two have these scrapes, and the others no backlog."""
    servers = [reporting(f"old-{number}", late[-1], rate=10.0, latency=30.0) for number in range(2)]
    servers += [instance(f"new-{number}", cpu=None, rate=punctual_rps, latency=0.1) for number in range(8)]
    history = TotalsHistory({"old-0": late, "old-1": late}, (ReadyReplicas(0.0, 10),))
    view = service(servers, policy(signals={"preset": "fastapi"}, slo={"latency": "1s"}, scaling=SCALING))
    return track_surge(tick_of(view, CapacityModel(totals=history)), SURGE)


def test_replicas_without_a_backlog_overrule_the_slope():
    assert continue_surge(totals((10, 30), (10, 40)), punctual_rps=4.0).arriving_rps == pytest.approx(40.0)


@pytest.mark.parametrize("latency_seconds", [44.9, 45.0, 90.0])
def test_a_latency_that_jumps_reads_as_at_most_eight_times_the_throughput(latency_seconds):
    surge = continue_surge(totals((10, 30), (10, latency_seconds)), punctual_rps=1000.0)
    assert surge.arriving_rps == pytest.approx(8 * 2 * 10.0, rel=0.1)


def test_the_end_of_a_backlog_does_not_raise_the_capacity():
    assert continue_surge(totals((20, 40), (20, 30)), punctual_rps=4.0).full_rps == 10.0


def test_a_surge_lasts_while_only_its_old_replicas_are_late():
    assert not continue_surge(totals((5, 40), (5, 30)), punctual_rps=4.0).is_over


def record(earlier, latest, **optional):
    rules = policy(signals={"preset": "fastapi"}, slo={"latency": "1s"}, scaling=SCALING)
    view = service([reporting("m-0", latest, rate=1.0, latency=30.0, **optional)], rules)
    return record_totals(view, TotalsHistory({"m-0": earlier}, ())).scrapes["m-0"]


@pytest.mark.parametrize(("rps", "seconds", "kept"), [(1, 30, 6), (1, 0.5, 3), (20, 30, 3)])
def test_a_late_server_keeps_its_scrapes_until_they_hold_enough_requests(rps, seconds, kept):
    *earlier, latest = totals(*5 * [(rps, seconds)])
    assert len(record(tuple(earlier), latest)) == kept


def test_a_scrape_that_has_waited_is_dated_by_its_end():
    latest = totals((1, 30))[-1]
    (prompt,) = record((), latest)
    (delayed,) = record((), latest, optional={Signal.SCRAPE_DURATION: 3.0})
    assert delayed.at - prompt.at == 3.0


def test_one_late_replica_of_three_is_no_surge():
    fleet = Fleet(minReplicas=3)
    fleet.servers[0].waiting = [[fleet.now, 1000.0]]
    assert not fleet.run(minutes=2, rps=10.0).surges


def test_a_server_that_restarts_starts_its_totals_again():
    fleet = Fleet()
    for server in fleet.servers:
        server.scrapes = [(0.0, 0.0)]
    assert fleet.run(minutes=1.5, rps=50.0).surges[-1].arriving == pytest.approx(50.0, rel=0.1)


def test_a_restart_of_the_controller_keeps_the_surge():
    state = Fleet().run(minutes=1, rps=50.0).state
    assert decode_state(encode_state("models/m", state), "models/m", 1e9).replicas == state.replicas


@pytest.mark.integration
def test_a_rollback_keeps_the_surge():
    fleet = Fleet().run(minutes=1, rps=50.0)
    before = fleet.state.replicas
    fleet.state = rewritten_by_previous_release("models/m", fleet.state)
    assert fleet.state.replicas == before
    assert min(fleet.run(minutes=3, rps=50.0).sizes[3:]) >= 8
