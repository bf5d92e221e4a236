"""In a closed loop with the HPA model, an endless batch job neither adds replicas nor delays a scale-up.

These are a shortened sample of the cases of `bench/scaling/batch_job.py`.
"""

from functools import cache
from math import inf

import pytest

from bench.scaling.batch_job import JOBS, Rise, added_replicas, main, run_job

PHASES = {"before": 420.0, "peak": 90.0, "after": 30.0}
CASES = [("few", "small"), ("few", "large"), ("cache", "prompts"), ("slots", "prompts"), ("computing", "large")]


@cache
def run(fleet, job=None, *, reports=True):
    return run_job(fleet, JOBS.get(job), 1, has_history=False, reports=reports, phases=PHASES)


@pytest.mark.parametrize(("fleet", "job"), CASES)
def test_an_endless_batch_job_adds_at_most_one_replica(fleet, job):
    assert run(fleet, job).batch_requests > 100
    assert added_replicas(run(fleet), run(fleet, job), max) <= 1


@pytest.mark.parametrize(("fleet", "job"), [*CASES, ("room", "prompts"), ("cache", "answers")])
def test_a_rise_in_interactive_load_adds_replicas_as_early_as_without_a_batch_job(fleet, job):
    assert 0 < run(fleet, job).first_seconds <= run(fleet).first_seconds
    assert run(fleet, job).enough_seconds <= run(fleet).enough_seconds < inf


def test_a_batch_job_adds_at_most_one_replica_to_the_completed_scale_up_of_servers_with_large_batches():
    phases = {**PHASES, "peak": 180.0}
    without, beside = (run_job("room", job, 1, has_history=False, phases=phases) for job in (None, JOBS["prompts"]))
    assert added_replicas(without, beside, max) <= 1


@pytest.mark.parametrize(("fleet", "job"), [("few", "prompts"), ("slots", "large")])
def test_a_batch_job_does_not_delay_the_scale_up_for_a_rise_between_two_evaluations(fleet, job):
    phases = {**PHASES, "before": 907.0}
    without, beside = (run_job(fleet, one, 3, has_history=False, phases=phases) for one in (None, JOBS[job]))
    assert beside.first_seconds <= without.first_seconds
    assert beside.enough_seconds <= without.enough_seconds < inf


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_from_the_same_fleet_size_a_batch_job_does_not_change_the_scale_up_of_servers_with_large_batches(seed):
    # Any earlier, the run without the job has surplus replicas from its start, which postpone its scale-up.
    phases = {**PHASES, "before": 900.0}
    without, beside = (run_job("room", job, seed, has_history=False, phases=phases) for job in (None, JOBS["prompts"]))
    assert beside.replicas["before"][-1] == without.replicas["before"][-1]
    assert added_replicas(without, beside, max) <= 1
    assert beside.first_seconds <= without.first_seconds
    assert beside.enough_seconds <= without.enough_seconds < inf


def test_without_the_low_priority_counters_a_batch_job_delays_the_scale_up():
    assert run("few", "small", reports=False).enough_seconds > run("few").enough_seconds


@pytest.mark.parametrize(
    ("fleet", "job", "seed", "before_seconds", "rise"),
    [
        pytest.param("computing", "answers", 2, 724.0, Rise(0.2, 0.6), id="throughput-lags-admissions"),
        pytest.param("computing", "small", 2, 724.0, Rise(0.6, 0.95), id="job-saturates-the-servers"),
        pytest.param("computing", "large", 13, 781.0, Rise(0.6, 0.95), id="job-leaves-a-backlog"),
        pytest.param("slots", "large", 3, 900.0, Rise(0.2, 0.6), id="job-keeps-a-substantial-share"),
    ],
)
def test_a_batch_job_adds_at_most_one_replica_to_a_rise_that_fits_the_fleet(fleet, job, seed, before_seconds, rise):
    phases = {**PHASES, "before": before_seconds, "peak": 300.0}
    runs = (run_job(fleet, one, seed, has_history=False, phases=phases, rise=rise) for one in (None, JOBS[job]))
    assert added_replicas(*runs, max) <= 1


@pytest.mark.parametrize(
    ("fleet", "job", "seed", "before_seconds", "rise"),
    [
        pytest.param("few", "large", 11, 707.0, Rise(0.6, 1.3), id="its running requests cause refusals"),
        pytest.param("few", "small", 13, 781.0, Rise(0.6, 1.3), id="the rise needs just its share"),
        pytest.param("few", "large", 13, 781.0, Rise(0.6, 1.3), id="first tokens wait for its slots"),
        pytest.param("few", "prompts", 13, 781.0, Rise(0.3, 1.5), id="the rise needs little more than its share"),
        pytest.param("computing", "small", 12, 744.0, Rise(0.6, 1.3), id="it takes part in the overload"),
    ],
)
def test_a_batch_job_adds_at_most_one_replica_to_a_rise_that_fills_the_fleet(fleet, job, seed, before_seconds, rise):
    phases = {"before": before_seconds, "peak": 240.0, "after": 15.0}
    runs = (run_job(fleet, one, seed, has_history=False, phases=phases, rise=rise) for one in (None, JOBS[job]))
    without, beside = runs
    assert added_replicas(without, beside, max) <= 1
    assert beside.first_seconds <= without.first_seconds


def test_slow_first_tokens_beside_a_job_with_long_prompts_do_not_grow_a_fleet_under_steady_load():
    phases = {"before": 1207.0, "peak": 600.0, "after": 15.0}
    rise = Rise(0.6, 0.95)
    runs = (run_job("slots", job, 5, has_history=False, phases=phases, rise=rise) for job in (None, JOBS["prompts"]))
    assert added_replicas(*runs, max) <= 1


def test_a_batch_job_adds_at_most_one_replica_for_a_burst_before_the_capacity_is_known():
    phases = {"before": 120.0, "peak": 15.0, "after": 15.0}
    rise = Rise(0.6, 0.95)
    runs = (run_job("cache", job, 21, has_history=False, phases=phases, rise=rise) for job in (None, JOBS["large"]))
    without, beside = runs
    assert max(beside.replicas["before"]) <= max(without.replicas["before"]) + 1


@pytest.mark.parametrize(("fleet", "job"), [("slots", None), ("slots", "small"), ("room", "large")])
def test_an_overload_after_a_quiet_start_requests_less_than_twice_the_needed_replicas(fleet, job):
    phases = {**PHASES, "peak": 180.0}
    result = run_job(fleet, JOBS.get(job), 1, has_history=False, phases=phases, rise=Rise(0.3, 1.5))
    assert result.needed_replicas <= max(result.replicas["peak"]) < 2 * result.needed_replicas


def test_a_job_with_long_responses_neither_shrinks_nor_overloads_a_compute_bound_fleet():
    phases = {**PHASES, "before": 700.0}
    rise = Rise(0.6, 0.95)
    beside = run_job("computing", JOBS["answers"], 68, has_history=False, phases=phases, rise=rise)
    assert min(beside.replicas["before"]) == beside.needed_replicas
    assert beside.refused_requests == 0


@pytest.mark.parametrize(
    ("fleet", "seed", "before_seconds", "peak_seconds", "rise"),
    [
        pytest.param("cache", 65, 700.0, 90.0, Rise(), id="step"),
        pytest.param("slots", 66, 886.0, 315.0, Rise(0.5, 2.0, 300.0), id="ramp"),
    ],
)
def test_a_job_that_leaves_its_slots_slowly_does_not_delay_a_scale_up(fleet, seed, before_seconds, peak_seconds, rise):
    phases = {**PHASES, "before": before_seconds, "peak": peak_seconds}
    runs = (run_job(fleet, job, seed, has_history=False, phases=phases, rise=rise) for job in (None, JOBS["answers"]))
    without, beside = runs
    assert beside.enough_seconds <= without.enough_seconds < inf


@pytest.mark.parametrize(
    ("job", "seed", "before_seconds"),
    [
        pytest.param("prompts", 6, 822.0, id="the job is displaced before the rate window shows the load"),
        pytest.param("answers", 7, 859.0, id="the job distorts the output length"),
        pytest.param("large", 14, 818.0, id="the job hides the headroom throughout the ramp"),
    ],
)
def test_a_batch_job_adds_at_most_one_replica_to_a_ramp_on_compute_bound_servers(job, seed, before_seconds):
    phases = {"before": before_seconds, "peak": 600.0, "after": 15.0}
    ramp = Rise(0.5, 2.0, 300.0)
    runs = (run_job("computing", one, seed, has_history=False, phases=phases, rise=ramp) for one in (None, JOBS[job]))
    assert added_replicas(*runs, max) <= 1


@pytest.mark.parametrize(
    ("fleet", "job", "seed", "before_seconds", "rise"),
    [
        pytest.param("cache", "large", 6, 822.0, Rise(), id="the job has a small share"),
        pytest.param("computing", "answers", 5, 1207.0, Rise(0.3, 1.5, 300.0), id="the job distorts the output length"),
        pytest.param("computing", "answers", 5, 1207.0, Rise(), id="its slots suggest a higher capacity"),
        pytest.param("room", "answers", 6, 822.0, Rise(0.3, 1.5), id="its slots suggest a smaller overload"),
        pytest.param(
            "room",
            "answers",
            5,
            1207.0,
            Rise(0.3, 1.5),
            id="its slots limit the growth later in the overload",
            marks=pytest.mark.xfail(strict=True, reason="enough replicas are requested one evaluation late"),
        ),
    ],
)
def test_a_batch_job_does_not_delay_a_fleet_with_a_measured_capacity(fleet, job, seed, before_seconds, rise):
    phases = {"before": before_seconds, "peak": rise.ramp_seconds + 60.0, "after": 15.0}
    runs = (run_job(fleet, one, seed, has_history=True, phases=phases, rise=rise) for one in (None, JOBS[job]))
    without, beside = runs
    assert beside.first_seconds <= without.first_seconds
    assert beside.enough_seconds <= without.enough_seconds < inf


def test_the_start_of_a_batch_job_adds_no_replica_to_a_fleet_with_a_measured_capacity():
    phases = {**PHASES, "before": 240.0, "peak": 15.0}
    replicas = run_job("cache", JOBS["prompts"], 1, has_history=True, phases=phases).replicas["before"]
    assert max(replicas) == replicas[0]


def test_the_control_run_is_reported_but_not_checked(capsys):
    main(["--fleets", "few", "--jobs", "small", "--phases", "60", "30", "15", "--control"])
    output = capsys.readouterr().out
    assert "cases of 1 in which" in output
    assert output.splitlines()[-1].startswith("control")


@pytest.mark.parametrize("arguments", ["--peak-load 0.5", "--ramp 900", "--phases 420 90 0"])
def test_an_impossible_rise_is_rejected(arguments):
    with pytest.raises(SystemExit):
        main(arguments.split())
