"""The benchmark of combining finds the rate within the SLO, notices wrong answers, and pairs its runs by seed."""

import asyncio
import json
from array import array
from dataclasses import replace
from math import hypot, inf

import pytest

from bench.real_models.combining.load import find_slo_rate
from bench.real_models.combining.routers import COMBINE, HAPROXY, HAPROXY_TWO, RELEASE, SLOTS, count_checks
from bench.real_models.combining.runs import CombiningRun
from bench.real_models.combining.stand_in import compute_call_seconds, embed, render_response
from bench.real_models.combining.summary import summarize_combining
from bench.real_models.combining.workloads import COMBINING_WORKLOADS, GPU_STAND_IN, MIXED, QUERIES, ROWS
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
    router_cpu_ms=0.2,
    picker_cpu_ms=None,
    envoy_cpu_ms=None,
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
        pytest.param(QUERIES, {"throughput_rps": 140.0}, 0, id="enough gain"),
        pytest.param(QUERIES, {"throughput_rps": 139.0}, 1, id="gain only over the worse rivals"),
        pytest.param(ROWS, {"throughput_rps": 599.0}, 1, id="too little gain for rows"),
        pytest.param(MIXED, {"throughput_rps": 50.0}, 0, id="no harm"),
        pytest.param(MIXED, {"throughput_rps": 49.0}, 1, id="a steady loss"),
        pytest.param(MIXED, {"wrong_answers": 1}, 1, id="a wrong answer"),
        pytest.param(MIXED, {"failures": ["status 503"]}, 1, id="a failure"),
        pytest.param(GPU_STAND_IN, {"throughput_rps": 400.0}, 0, id="enough gain on the stand-in"),
        pytest.param(GPU_STAND_IN, {"throughput_rps": 399.0}, 1, id="too little gain on the stand-in"),
        pytest.param(MIXED, {"checks": {"equal": 9, "changed": 1}}, 1, id="a false alarm"),
        pytest.param(MIXED, {"checks": {"refused": 1}}, 1, id="a refused check"),
        pytest.param(MIXED, {"checks": {}}, 0, id="no checks where nothing need be combined"),
        pytest.param(QUERIES, {"throughput_rps": 180.0, "checks": {}}, 1, id="a gain without checks"),
    ],
)
def test_only_a_broken_limit_fails(workload, changes, exit_code, monkeypatch):
    monkeypatch.setattr("os.getloadavg", lambda: (0.0, 0.0, 0.0))
    rivals = {NGINX: {"throughput_rps": 90.0}, HAPROXY: {"throughput_rps": 80.0}, HAPROXY_TWO: {}}
    routers = rivals | {SLOTS: {"throughput_rps": 50.0}, COMBINE: {"checks": {"equal": 5}} | changes}
    runs = [
        replace(RUN, workload=workload, router=router, seed=seed, **figures)
        for router, figures in routers.items()
        for seed in range(3)
    ]
    report = Report("real-models")
    summarize_combining(report, runs)
    assert report.finish() == exit_code


@pytest.mark.parametrize("measure", ["throughput_rps", "slo_rps"])
@pytest.mark.parametrize(
    ("rates", "exit_code"),
    [
        pytest.param([100.0, 100.0, 100.0], 0, id="equal"),
        pytest.param([92.0, 98.0, 104.0], 0, id="within the noise"),
        pytest.param([97.0, 98.0, 98.0], 1, id="a steady loss"),
    ],
)
def test_a_loss_against_the_release_fails_only_beyond_the_noise(measure, rates, exit_code, monkeypatch):
    monkeypatch.setattr("os.getloadavg", lambda: (0.0, 0.0, 0.0))
    runs = []
    for seed, rate in enumerate(rates):
        runs.append(replace(RUN, router=RELEASE, seed=seed, **{measure: 100.0}))
        runs.append(replace(RUN, router=COMBINE, seed=seed, **{measure: rate}))
    report = Report("real-models")
    summarize_combining(report, runs)
    assert report.finish() == exit_code


def test_checks_are_summed_over_the_servers_by_result():
    metrics = """
# TYPE trimtab_gateway_server_combine_checks_total counter
trimtab_gateway_server_combine_checks_total{policy="p",result="equal",server="a"} 3.0
trimtab_gateway_server_combine_checks_total{policy="p",result="equal",server="b"} 4.0
trimtab_gateway_server_combine_checks_total{policy="p",result="changed",server="b"} 0.0
trimtab_gateway_server_combine_checks_total{policy="p",result="reordered",server="b"} 1.0
trimtab_gateway_requests_total{policy="p",result="equal"} 50.0
"""
    assert count_checks(metrics) == {"equal": 7, "reordered": 1}


def test_the_stand_in_pads_each_text_to_the_longest():
    assert compute_call_seconds([b"x" * 1000, b"x"]) == pytest.approx((12 + 2 * 0.1 + 2 * 0.2) / 1000)


def test_the_stand_in_returns_unit_vectors():
    assert hypot(*array("f", embed(b"a text"))) == 1


def test_the_stand_ins_answer_to_another_text_is_wrong():
    own, again, other = (render_response([text], "m", is_base64=True) for text in (b"a text", b"a text", b"a test"))
    assert COMBINING_WORKLOADS[GPU_STAND_IN].measure_distance(again, own) == 0
    assert COMBINING_WORKLOADS[GPU_STAND_IN].measure_distance(other, own) > 1
