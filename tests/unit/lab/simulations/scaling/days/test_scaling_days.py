"""The scenes, the peers and the command of the simulation `scaling-days`."""

import xml.etree.ElementTree as ET
from dataclasses import replace

import pytest

from lab.simulations.scaling.controls import run_fixed
from lab.simulations.scaling.days import command
from lab.simulations.scaling.days.command import main, worst_hour_miss_ratio
from lab.simulations.scaling.days.scalers import SCALERS, Run, find_cheapest
from lab.simulations.scaling.days.scenes import ADMISSION_DAYS, KINDS, REAL_DAYS, Route, build_scene, parse_day
from lab.simulations.scaling.days.simulation import DirectSimulation, GatewaySimulation
from lab.simulations.scaling.scene import HOUR, Load, Result, Totals

HEADER = "t_s,req_per_s\n"
on_both_routes = pytest.mark.parametrize("route", [DirectSimulation, GatewaySimulation])


def constant_scene(kind, peak, seconds):
    return build_scene(parse_day(f"{kind}:constant:0:{peak}:direct"), None, 1, seconds)


def simulate(route, kind):
    return route(constant_scene(kind, 4, 900.0), KINDS[kind])


def test_a_day_counts_from_the_first_row_and_is_scaled_to_its_own_peak(tmp_path):
    (tmp_path / "t.csv").write_text("req_per_s,other,t_s\n900,x,1000\n10,x,87400\n40,x,130600\n")
    scene = build_scene(parse_day("gpu:t:1:40:direct"), tmp_path, 1)
    assert (scene.needed_replicas[0], max(scene.needed_replicas)) == (10.0, 40.0)
    assert (len(scene.loads), scene.min_replicas, scene.max_replicas) == (5760, 2, 100)


@pytest.mark.parametrize("kind", KINDS)
def test_six_replicas_begin_to_miss_the_slo_near_the_recorded_capacity(kind):
    scene = constant_scene(kind, 6, 1000.0 / KINDS[kind].capacity_rps)
    below, above = (
        run_fixed(replace(scene, loads=[Load(share * rps, mix) for rps, mix in scene.loads]), 6) for share in (0.9, 1.1)
    )
    assert below.miss_ratio < 0.05 < above.miss_ratio


def test_a_run_leaves_the_requests_unchanged_for_the_next_scaler():
    simulation = simulate(DirectSimulation, "llm")
    simulation.run_fixed(2)
    assert simulation.run_fixed(4) == run_fixed(simulation.scene, 4)


@on_both_routes
def test_the_hpa_scales_cpu_servers_and_leaves_gpu_servers_with_a_backlog_that_counts(route):
    assert simulate(route, "cpu").run_hpa().replicas[-1] >= 5
    gpu = simulate(route, "gpu").run_hpa()
    assert gpu.replicas[-1] == 2
    assert gpu.miss_ratio > 0.55


@on_both_routes
def test_the_fixed_fleet_is_the_smallest_within_the_slo(route):
    simulation = simulate(route, "gpu")
    result = SCALERS["fixed"](simulation).result
    assert result.miss_ratio <= 0.05 < simulation.run_fixed(result.replicas[0] - 1).miss_ratio


@pytest.mark.parametrize(("route", "kind"), [(DirectSimulation, "llm"), (GatewaySimulation, "gpu")])
def test_tuned_keda_meets_the_slo_in_fewer_hours_than_at_70_percent(route, kind):
    simulation = simulate(route, kind)
    tuned = SCALERS["keda-tuned"](simulation).result
    assert simulation.meets_slo(tuned)
    assert tuned.hours < simulation.run_keda_on_rate(70).hours


@pytest.mark.parametrize(("equal", "at_limit"), [("keda-equal", "keda-tuned"), ("fixed-equal", "fixed")])
def test_an_opponent_at_equal_misses_misses_no_more_than_trimtab(equal, at_limit):
    simulation = simulate(GatewaySimulation, "gpu")
    simulation.trimtab_result = simulation.run_fixed(8)
    strict, loose = (SCALERS[name](simulation).result for name in (equal, at_limit))
    assert strict.miss_ratio <= simulation.trimtab_result.miss_ratio < loose.miss_ratio
    assert strict.hours > loose.hours


def test_keda_keeps_yesterdays_target_whatever_it_misses_today():
    simulation = GatewaySimulation(constant_scene("gpu", 8, 900.0), KINDS["gpu"], constant_scene("gpu", 1, 900.0))
    run = SCALERS["keda-yesterday"](simulation)
    assert run.setting == SCALERS["keda-tuned"](simulation.previous_day()).setting
    assert run.setting != SCALERS["keda-tuned"](simulation).setting


def test_the_charts_day_begins_at_the_trough_and_reaches_the_next_peak(tmp_path):
    (tmp_path / "t.csv").write_text(HEADER + "0,8\n30000,2\n86400,8\n172800,8\n")
    needed = build_scene(parse_day("gpu:t:0:8:direct"), tmp_path, 1, from_trough=True).needed_replicas
    assert (needed[0], needed[-1]) == (2.0, 8.0)


@on_both_routes
def test_an_abandoned_run_does_not_meet_the_slo(route):
    simulation = simulate(route, "gpu")
    result = simulation.run_fixed(2, 0)
    assert len(result.replicas) < 10
    assert not simulation.meets_slo(result)


@pytest.mark.parametrize(("passing", "expected"), [({0, 1, 2, 3, 4, 7}, 7), (range(10), 9), ((), 0)])
def test_the_search_looks_past_chance_failures_and_falls_back_to_the_safest_setting(passing, expected):
    def run(setting, _max_violations):
        return Result([20 - setting] * 60, [Totals(), Totals(100, 5 if setting in passing else 6)])

    assert find_cheapest(simulate(DirectSimulation, "gpu"), run, range(10), 3)[0] == expected


def test_the_worst_hour_is_not_diluted_by_the_others():
    ticks = round(HOUR / 15.0)
    totals = [Totals(10 * tick, max(tick - ticks, 0)) for tick in range(2 * ticks + 1)]
    assert worst_hour_miss_ratio(Result([1] * 2 * ticks, totals)) == 0.1


def test_the_default_days_are_twelve_different_ones_that_were_not_for_tuning():
    assert len({(day.trace, day.number) for day in REAL_DAYS}) == len(REAL_DAYS) == 12
    assert min(day.number for day in REAL_DAYS) == 10
    gateway_days = [day for day in REAL_DAYS if day.route is Route.GATEWAY]
    assert [day._replace(route=Route.GATEWAY) for day in ADMISSION_DAYS] == gateway_days


def test_a_large_fleet_decides_the_total_but_not_the_median_and_admission_days_count_apart(
    tmp_path, monkeypatch, capsys
):
    def run_task(task):
        keda = task.day.peak_replicas
        replicas = {"trimtab": 2 * keda if keda == 80 else keda, "keda-equal": keda}
        return {name: Run(Result([count], [Totals(), Totals(100)])) for name, count in replicas.items()}

    monkeypatch.setattr(command, "_run_task", run_task)
    (tmp_path / "t.csv").write_text(HEADER + "0,2\n600,1\n")
    days = ["gpu:t:0:10:direct", "gpu:t:0:10:gateway", "gpu:t:0:80:direct", "gpu:t:0:80:admission"]
    main(["--traces", str(tmp_path), "--hours", "0.1", "--scalers", "trimtab", "keda-equal", "--days", *days])
    rows = [line.split() for line in capsys.readouterr().out.splitlines() if "of 3 real days" in line]
    assert {row[0]: row[-2] for row in rows if "trimtab" in row} == {"total": "1.8", "median": "1"}


def test_without_traces_the_command_says_that_only_the_constant_rate_runs(capsys):
    assert main(["--hours", "0.1", "--scalers", "trimtab", "--seeds", "1", "3", "--processes", "1"]) == 0
    output = capsys.readouterr().out
    assert "only the constant rate runs" in output
    assert output.count("gpu:constant:0:8:gateway seed") == 2


def test_the_chart_says_that_it_is_simulated_and_credits_its_trace(tmp_path):
    (tmp_path / "servegen_a&b.csv").write_text(HEADER + "0,2\n600,1\n")
    svg = tmp_path / "day.svg"
    flags = ["--traces", str(tmp_path), "--svg", str(svg), "--hours", "0.1", "--processes", "1"]
    assert main([*flags, "--days", "gpu:servegen_a&b:0:4:direct"]) == 0
    text = "".join(ET.parse(svg).getroot().itertext())
    for label in ("Simulated", "Alibaba ServeGen", "Trimtab", "KEDA", "fixed fleet", "Needed"):
        assert label in text


@pytest.mark.parametrize(
    ("day", "content", "message"),
    [
        ("gpu:t", "", "expected KIND:TRACE"),
        ("tpu:t:0:8:direct", "", "unknown kind"),
        ("llm:t:0:8:gateway", "", "not modelled"),
        ("llm:t:0:8:admission", "", "not modelled"),
        ("gpu:other:0:8:direct", "", "other.csv: No such file"),
        ("gpu:t:0:8:direct", "a,b\n", "expected the columns"),
        ("gpu:t:0:8:direct", HEADER + "0,1\n", "at least two rows"),
        ("gpu:t:0:8:direct", HEADER + "0,1\n0,1\n", "line 3"),
        ("gpu:t:0:8:direct", HEADER + "0,nan\n", "line 2"),
        ("gpu:t:0:8:direct", HEADER + "0,0\n43200,0\n", "no requests"),
        ("gpu:t:1:8:direct", HEADER + "0,1\n43200,1\n", "covers only 24 hours"),
    ],
)
def test_a_wrong_day_or_trace_is_a_usage_error(tmp_path, capsys, day, content, message):
    (tmp_path / "t.csv").write_text(content)
    with pytest.raises(SystemExit, match="2"):
        main(["--traces", str(tmp_path), "--days", day])
    assert message in capsys.readouterr().err
