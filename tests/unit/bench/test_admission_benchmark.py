"""The scoring and the setups of the admission benchmark, and the server model of its short prompts."""

from contextlib import ExitStack
from dataclasses import replace

import pytest

from bench.llm_routing.admission.capacity import measure_load
from bench.llm_routing.admission.fleet import read_retry_after
from bench.llm_routing.admission.results import Case, Comparison, TurnOutcome, summarize
from bench.llm_routing.admission.scenarios import SCENARIOS
from bench.llm_routing.admission.setups import Setup
from bench.llm_routing.routers import Site, merge_scaled
from bench.llm_routing.workloads import TracePaths
from bench.report import Report
from lab.connections import ResponseHead
from lab.llm.profile import PROFILE
from lab.sim.batching import PrefillBatchingServer
from lab.sim.server import Request

GOOD = TurnOutcome(at=200.0, input_tokens=100, ttft_seconds=1.0, mean_itl_seconds=0.05, succeeded=True, attempts=1)
REFUSED = TurnOutcome(at=200.0, input_tokens=100, attempts=1, refusals=1)


def result(outcomes, lags=(0.01,)):
    return summarize(SCENARIOS["chats"].workload, outcomes, lags, peak_in_flight=1)


def missed_checks(load, good_of_100, lags=(0.01,)):
    cases = [
        (Case("chats", load, Setup(router)), result([GOOD] * good + [REFUSED] * (100 - good), lags))
        for router, good in good_of_100.items()
    ]
    report = Report("test")
    Comparison(cases).add_checks(report)
    return [check["target"] for check in report.checks if not check["ok"]]


def test_a_refused_request_is_one_violation_even_if_its_retry_is_fast():
    summary = result([GOOD, replace(GOOD, attempts=3, refusals=2)])
    assert (summary.attainment, summary.attainment_per_attempt, summary.refused_share) == (0.5, 0.25, 0.5)


@pytest.mark.parametrize(
    ("load", "good_of_100", "missed"),
    [
        (1.5, {"admission": 45, "trimtab": 45, "smg": 45}, []),
        (1.5, {"admission": 44, "trimtab": 10}, [">= 0.45"]),
        (1.5, {"admission": 70, "trimtab": 80}, [">= 0.8, as without admission"]),
        (1.5, {"admission": 70, "smg": 71, "vllm-router": 10}, [">= 1.0"]),
        (0.8, {"admission": 98, "trimtab": 100}, []),
        (0.8, {"admission": 96, "trimtab": 100}, [">= 0.97"]),
    ],
)
def test_admission_is_checked_against_its_targets(load, good_of_100, missed):
    assert missed_checks(load, good_of_100) == missed


def test_a_run_with_a_lagging_clock_fails_the_benchmark():
    assert missed_checks(1.5, {"admission": 90}, lags=[0.01] * 90 + [1.0] * 10) == ["0"]


def test_a_retry_waits_for_retry_after_or_one_second():
    assert read_retry_after(ResponseHead(429, "http/1.1 429\r\nretry-after: 3\r\n\r\n")) == 3
    assert read_retry_after(ResponseHead(429, "http/1.1 429\r\n\r\n")) == read_retry_after(None) == 1


def test_policy_changes_are_merged_with_their_durations_in_real_time(tmp_path):
    spec = {"routing": {"ejectAfter": "6s"}}
    changes = {"routing": {"prefixAware": False}, "admission": {"maxWait": "2.5s"}}
    merge_scaled(spec, changes, Site([], tmp_path, ExitStack(), speedup=10.0))
    assert spec == {"routing": {"ejectAfter": "6s", "prefixAware": False}, "admission": {"maxWait": "250ms"}}


def test_a_lightly_loaded_fleet_meets_the_slo_in_the_capacity_simulation():
    attainment, in_flight = measure_load(SCENARIOS["short"], 1.0, TracePaths())
    assert attainment == 1.0
    assert 0.5 < in_flight < 1.2


def test_short_prompts_wait_for_the_next_step_and_are_prefilled_together():
    server = PrefillBatchingServer(PROFILE)
    first, *others = (Request(at, 60, 10, 10) for at in (0.0, 0.04, 0.041, 0.042))
    for request in (first, *others):
        server.advance_to(request.at)
        server.submit(request)
    server.advance_to(0.05)
    assert server.in_flight == server.scrape().running == 4
    server.advance_to(10.0)
    step_seconds = PROFILE.step_seconds[1]
    assert first.first_token_at == pytest.approx(step_seconds + 0.01)
    assert [request.first_token_at for request in others] == pytest.approx([3 * step_seconds + 0.04] * 3)
    assert (server.finished, server.kv_cache_used) == (4, pytest.approx(0.0))


def test_prompts_that_are_prefilled_together_do_not_overfill_the_batch():
    server = PrefillBatchingServer(PROFILE)
    for _ in range(100):
        server.submit(Request(0.0, 10, 1000, 1000))
    server.advance_to(1.0)
    assert (server.batch_size, len(server.queue)) == (PROFILE.max_batch_size, 100 - PROFILE.max_batch_size)
