"""The benchmark on real models treats its routers alike, and fails only on a broken limit."""

import json
from dataclasses import replace
from pathlib import Path

import pytest

from bench.real_models import comparison
from bench.real_models.cpu import take_turns
from bench.real_models.fleets import LlamaCppFleet
from bench.real_models.runs import Run
from bench.real_models.summary import Ratio, estimate_ratio, summarize
from lab.process import Process
from lab.simulations.report import Report

RUN = Run(
    workload="llama-system",
    servers="llama.cpp",
    router="nginx",
    seed=0,
    failures=[],
    latencies_seconds=[1.0],
    ttfts_seconds=[0.5],
    computed_tokens=100,
    loads=100,
    cpu_seconds=[1.0, 3.0],
    traffic_seconds=1.0,
    total_seconds=2.0,
)


def test_the_standard_error_ignores_what_a_seed_does_to_both_routers():
    assert estimate_ratio([(2, 1), (20, 10)]) == Ratio(2, 0)
    assert estimate_ratio([(2, 2), (4, 2)]) == Ratio(1.5, pytest.approx(0.5))


@pytest.mark.parametrize(
    ("workload", "latencies", "changes", "exit_code"),
    [
        ("llama-system", [1.04, 1.12], {}, 0),
        ("llama-system", [1.0, 1.4], {}, 1),
        ("llama-system", [1.07, 1.09], {}, 1),
        ("llama-system", [0.5], {"failures": ["timeout"]}, 1),
        ("llama-chats", [1.0], {"computed_tokens": 65}, 0),
        ("llama-chats", [1.0], {"computed_tokens": 66}, 1),
        ("ollama-models", [1.0], {"loads": 75}, 0),
        ("ollama-models", [1.0], {"loads": 76}, 1),
        ("vllm-system", [1.06], {}, 1),
        ("vllm-chats", [0.91], {}, 1),
        ("embeddings", [0.9], {}, 0),
        ("embeddings", [0.91], {}, 1),
    ],
)
def test_only_a_broken_limit_fails(workload, latencies, changes, exit_code):
    nginx = [replace(RUN, workload=workload, seed=seed) for seed in range(len(latencies))]
    trimtab = [replace(run, router="trimtab", latencies_seconds=[latencies[run.seed]], **changes) for run in nginx]
    report = Report("real-models")
    summarize(report, nginx + trimtab)
    assert report.finish() == exit_code


def test_routers_play_each_seed_in_a_reproducible_random_order():
    arguments = (["llama-system"], ["trimtab", "nginx", "smg"], range(10))
    plan = comparison.plan_runs(*arguments)
    orders = {tuple(run.router for run in plan if run.seed == seed) for seed in range(10)}
    assert orders == {("trimtab", "nginx"), ("nginx", "trimtab")}
    assert plan == comparison.plan_runs(*arguments)


def test_the_controls_run_only_on_request():
    controls = {"envoy", "nginx-again"}
    assert controls.isdisjoint(comparison.build_parser().parse_args([]).routers)
    assert {run.router for run in comparison.plan_runs(["vllm-system"], controls, range(1))} == controls


def test_ctrl_c_keeps_the_finished_runs_and_labels_the_cut_model(monkeypatch, tmp_path, capsys):
    def measure_first_seed(fleet, workload, router, seed):
        if seed > 0:
            raise KeyboardInterrupt
        return replace(RUN, workload=workload, router=router, servers=fleet.describe())

    monkeypatch.setattr(comparison, "measure_run", measure_first_seed)
    monkeypatch.setattr(comparison, "install_model_tools", lambda: None)
    monkeypatch.setattr(LlamaCppFleet, "install", lambda _: None)
    output = tmp_path / "runs.jsonl"
    assert comparison.main(["--workloads=llama-system", "--routers=trimtab", f"--output={output}"]) == 130
    assert json.loads(output.read_text())["router"] == "trimtab"
    assert "cut to 1 of 30 layers" in capsys.readouterr().out.partition("latency/nginx")[2]


def test_no_server_stays_paused_after_an_interrupted_run(tmp_path):
    with Process.start("server", ["sleep", "60"], log=tmp_path / "log") as server:
        with pytest.raises(KeyboardInterrupt), take_turns([server], [1]):
            raise KeyboardInterrupt
        assert "(stopped)" not in Path(f"/proc/{server.pid}/status").read_text()
