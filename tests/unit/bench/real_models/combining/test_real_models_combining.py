"""The benchmark of combining finds the rate within the SLO, notices wrong answers, and pairs its runs by seed."""

import asyncio
import json
from dataclasses import replace
from math import inf

import pytest

from bench.real_models.combining.load import find_slo_rate
from bench.real_models.combining.runs import COMBINE, HAPROXY, HAPROXY_TWO, SLOTS, CombiningRun
from bench.real_models.combining.summary import summarize_combining
from bench.real_models.combining.workloads import COMBINING_WORKLOADS, MIXED, QUERIES, ROWS
from bench.real_models.routers import NGINX
from lab.simulations.report import Report

RUN = CombiningRun(
    workload=QUERIES,
    router=NGINX,
    seed=0,
    throughput_rps=100.0,
    slo_rps=None,
    server_cpu_ms=1.0,
    client_cpu_ms=0.1,
    checked_answers=10,
    wrong_answers=0,
    failures=[],
)


@pytest.mark.parametrize(
    ("p95_seconds", "first_rps", "expected_rps"),
    [
        pytest.param(lambda rps: rps / 100, 60, 100, id="from below"),
        pytest.param(lambda rps: rps / 100, 170, 100, id="from above"),
        pytest.param(lambda rps: inf if rps > 100 else 0.1, 90, 90, id="failures above"),
        pytest.param(lambda _: 2.0, 90, 0, id="never met"),
    ],
)
def test_the_search_finds_the_highest_rate_within_the_slo(p95_seconds, first_rps, expected_rps):
    async def measure(rps):
        return p95_seconds(rps)

    assert asyncio.run(find_slo_rate(measure, first_rps, slo_seconds=1.0)) == pytest.approx(expected_rps)


@pytest.mark.parametrize(("predictions", "distance"), [([1.5], 0), ([2.5], 1), ([1.5, 1.5], inf), ([], inf)])
def test_an_answer_must_hold_exactly_its_own_output(predictions, distance):
    answer = json.dumps({"predictions": predictions}).encode()
    assert COMBINING_WORKLOADS[ROWS].measure_distance(answer, b'{"predictions": [1.5]}') == distance


@pytest.mark.parametrize(
    ("workload", "changes", "exit_code"),
    [
        pytest.param(QUERIES, {"throughput_rps": 180.0}, 0, id="enough gain"),
        pytest.param(QUERIES, {"throughput_rps": 179.0}, 1, id="gain only over the worse rivals"),
        pytest.param(ROWS, {"throughput_rps": 599.0}, 1, id="too little gain for rows"),
        pytest.param(MIXED, {"throughput_rps": 50.0}, 0, id="no harm"),
        pytest.param(MIXED, {"throughput_rps": 49.0}, 1, id="a steady loss"),
        pytest.param(MIXED, {"wrong_answers": 1}, 1, id="a wrong answer"),
        pytest.param(MIXED, {"failures": ["status 503"]}, 1, id="a failure"),
    ],
)
def test_only_a_broken_limit_fails(workload, changes, exit_code, monkeypatch):
    monkeypatch.setattr("os.getloadavg", lambda: (0.0, 0.0, 0.0))
    rivals = {NGINX: {"throughput_rps": 90.0}, HAPROXY: {"throughput_rps": 80.0}, HAPROXY_TWO: {}}
    routers = rivals | {SLOTS: {"throughput_rps": 50.0}, COMBINE: changes}
    runs = [
        replace(RUN, workload=workload, router=router, seed=seed, **figures)
        for router, figures in routers.items()
        for seed in range(3)
    ]
    report = Report("real-models")
    summarize_combining(report, runs)
    assert report.finish() == exit_code
