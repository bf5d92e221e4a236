"""The models and the yardstick of the limit's simulator, without a controller."""

from dataclasses import asdict, replace
from inspect import signature

import pytest

from lab.simulations.limit.fleet import Fleet, Step, hold_limit
from lab.simulations.limit.generator import FAMILIES, draw_scene
from lab.simulations.limit.metrics import scrape
from lab.simulations.limit.player import play_fixed
from lab.simulations.limit.policy import write_policy
from lab.simulations.limit.report import compare
from lab.simulations.limit.request_queue import DEFAULT_SETTINGS
from lab.simulations.limit.result import Result, measure
from lab.simulations.limit.scenes import LimitScene
from lab.simulations.limit.verdict import Outcome
from trimtab.queue import RequestQueue
from trimtab_common.signals import Signal

SCENE = LimitScene(seconds=300.0, servers=2, slots=2, per_instance=2, work_seconds=1.0, sigma=0.1)
RESULT = Result(10.0, 1.0, 1.0, 0.0, 1.0, 1.0, 0, 1.0, (Step(0.0, 4, 2),))


def run(**changes):
    scene = replace(SCENE, **changes)
    return hold_limit(scene, scene.per_instance)


def read_signal(fleet, signal):
    return scrape(fleet.scene, fleet.pool.ready[0], fleet.timeline.now, 5.0)[signal].value


@pytest.mark.parametrize(("kind", "seconds"), [("queue", 1.5), ("share", 2.0)])
def test_a_half_loaded_server_takes_as_long_as_queueing_theory_says(kind, seconds):
    fleet = run(kind=kind, servers=1, slots=1, per_instance=100, rps=0.5, sigma=0.0, seconds=15_000.0)
    assert measure(fleet).total_seconds == pytest.approx(seconds, rel=0.08)


@pytest.mark.parametrize(
    ("changes", "rps"),
    [
        ({"per_instance": 1}, 2.0),
        ({"per_instance": 8}, 4.0),
        ({"kind": "batch"}, 4 / 1.15),
        ({"kind": "thrash", "per_instance": 4}, 4 * 0.5**0.3),
        ({"first_server_speed": 0.5}, 3.0),
        ({"added_servers": 2}, 5.0),
        ({"direct_rps": 1.0, "per_instance": 8}, 3.0),
    ],
    ids=str,
)
def test_a_backlog_gets_the_capacity_that_the_limit_and_other_clients_leave(changes, rps):
    assert measure(run(**changes)).rps == pytest.approx(rps, rel=0.04)


def test_the_modelled_queue_has_the_real_defaults():
    parameters = signature(RequestQueue).parameters
    assert asdict(DEFAULT_SETTINGS).items() <= {name: each.default for name, each in parameters.items()}.items()


@pytest.mark.parametrize("fault", [{"kind": "refuse"}, {"timeout_seconds": 1.5}], ids=str)
def test_only_a_limit_above_the_slots_makes_dead_letters_and_the_counters_add_up(fault):
    assert measure(run(**fault)).failed_share == 0
    fleet = run(per_instance=4, seconds=600.0, **fault)
    queue = fleet.client.queue.inspect(8)
    counters = queue.counters
    assert measure(fleet).dead_letters == counters.dead > 0
    assert counters.arrivals == counters.completions + counters.dead + queue.waiting + queue.delayed + queue.in_flight
    assert counters.starts == counters.completions + counters.failures + counters.released + queue.in_flight
    assert counters.failures == counters.retries + counters.dead


@pytest.mark.parametrize("status", [429, 503])
def test_prometheus_sees_a_refusal_as_an_error_only_if_it_is_a_5xx(status):
    fleet = run(kind="refuse", per_instance=3, refusal_status=status)
    assert bool(read_signal(fleet, Signal.ERRORS)) == (status == 503)


def test_bad_input_fails_without_retries_and_is_not_blamed_on_the_limit():
    fleet = run(bad_share=0.1)
    counters = fleet.client.queue.inspect(4).counters
    assert counters.failures == counters.dead == pytest.approx(120, rel=0.25)
    assert counters.retries == measure(fleet).dead_letters == measure(fleet).failed_share == 0


def test_an_outage_releases_the_jobs_of_trimtabs_workers_and_kills_those_of_bullmq():
    fleet = run(outage_seconds=60.0)
    counters = fleet.client.queue.inspect(4).counters
    assert counters.released > 10 * counters.failures
    assert counters.dead == 0
    assert measure(fleet).rps == pytest.approx(3.2, rel=0.03)
    assert measure(run(outage_seconds=60.0, client="bullmq")).dead_letters > 100


@pytest.mark.parametrize("is_adaptive", [False, True], ids=["slots", "limit"])
def test_an_overloaded_gateway_refuses_the_excess_and_serves_the_rest_in_time(is_adaptive):
    fleet = run(client="gateway", rps=8.0, slo_seconds=5.0, is_adaptive=is_adaptive)
    report = fleet.client.report()
    assert report.refused / report.arrived == pytest.approx(0.5, abs=0.04)
    assert measure(fleet).slo_share == pytest.approx(0.5, abs=0.04)
    assert read_signal(fleet, Signal.ERRORS) == 0


def test_a_gateway_without_an_slo_refuses_nothing():
    assert run(client="gateway", rps=8.0).client.report().refused == 0


def test_a_gateway_gives_a_saturated_server_half_of_the_slo_under_any_limit():
    fleet = run(client="gateway", rps=8.0, slo_seconds=10.0, per_instance=100)
    assert read_signal(fleet, Signal.LATENCY) == pytest.approx(5.0, rel=0.2)


@pytest.mark.parametrize("load", [{}, {"client": "gateway", "slo_seconds": 5.0}], ids=["workers", "gateway"])
def test_a_raise_is_needless_only_if_the_limit_before_it_was_never_reached(load):
    fleet = Fleet(replace(SCENE, rps=8.0 if load else 3.0, **load))
    for limit in (4, 100, 50, 100, 200):
        fleet.client.limit = limit
        fleet.run(30.0)
    assert measure(fleet).needless_raises == 1


@pytest.mark.parametrize(("per_instance", "itl", "share"), [(2, 0.06, 1.0), (8, 0.12, 0.0), (32, 0.12, 0.0)])
def test_an_llms_batch_slows_its_tokens_and_its_queue_delays_the_first(per_instance, itl, share):
    fleet = run(kind="batch", slots=8, batch_slowdown=0.2, token_seconds=0.05, per_instance=per_instance)
    assert read_signal(fleet, Signal.ITL) == pytest.approx(itl)
    assert (read_signal(fleet, Signal.TTFT) > 2.0) == (per_instance > 8)
    assert measure(fleet).slo_share == share


@pytest.mark.parametrize("family", FAMILIES)
def test_a_seed_always_draws_the_same_valid_scene_of_its_family(family):
    scene = draw_scene(1, family)
    assert scene == draw_scene(1, family)
    assert scene.family == family
    assert write_policy(scene).spec.slo.sets_latency_target == scene.states_slo


@pytest.mark.parametrize(
    ("controlled", "fixed", "harm"),
    [
        ({"rps": 9.5}, {}, ""),
        ({"rps": 8.0}, {}, "slower"),
        ({"rps": 8.0}, {"slo_share": 0.5}, ""),
        ({"rps": 8.0}, {"failed_share": 0.2}, ""),
        ({"server_seconds": 2.0}, {}, "latency"),
        ({"server_seconds": 2.0, "rps": 12.0}, {}, ""),
        ({"failed_share": 0.1}, {}, "failures"),
        ({"slo_share": 0.8}, {}, "SLO"),
    ],
    ids=str,
)
def test_a_clear_loss_is_harm_unless_it_buys_something(controlled, fixed, harm):
    scene = replace(SCENE, slo_seconds=3.0)
    assert Outcome(scene, RESULT._replace(**controlled), RESULT._replace(**fixed), RESULT).harm == harm


@pytest.mark.parametrize(("controlled", "fixed", "gains"), [(1, 0, True), (110, 100, False), (140, 100, True)])
def test_dead_letters_are_gained_only_beyond_the_noise_of_the_fixed_limits(controlled, fixed, gains):
    outcome = Outcome(SCENE, RESULT._replace(dead_letters=controlled), RESULT._replace(dead_letters=fixed), RESULT)
    assert outcome.gains_dead_letters == gains


def test_a_limit_that_follows_the_replicas_does_not_count_as_changed():
    result = play_fixed(replace(SCENE, added_servers=2))
    assert result.limits == [4, 8, 4]
    assert result.changes_per_hour(0.0, 300.0) == 0
    assert result._replace(steps=(*result.steps, Step(290.0, 5, 2))).changes_per_hour(0.0, 300.0) == 12


def test_a_comparison_pairs_the_results_of_each_scene():
    def outcome(seed, share):
        return Outcome(replace(SCENE, seed=seed, slo_seconds=3.0), RESULT._replace(slo_share=share), RESULT, RESULT)

    reference = {each.scene: each for each in (outcome(1, 0.9), outcome(0, 0.1))}
    *_, row = compare([outcome(0, 0.11), outcome(1, 0.93), outcome(2, 0.0)], reference)
    assert "+2.00 ± 1.00" in row
