"""When the threaded suite of `make e2e` passes."""

import re

import pytest
import yaml

from lab.e2e import threaded
from lab.e2e.clients import MAX_IN_FLIGHT, TIMEOUT_SECONDS, Request
from lab.e2e.paths import CONFIG
from lab.e2e.verdict import OK, Results, ScalingVerdict


@pytest.mark.parametrize(
    ("timed_out_pods", "fails"),
    [
        pytest.param({"a", "b", "new"}, False, id="both first pods"),
        pytest.param({"a", "new"}, True, id="one first pod"),
        pytest.param(set(), True, id="no pod"),
    ],
)
def test_the_step_must_make_the_scrapes_of_all_first_pods_time_out(timed_out_pods, fails):
    assert bool(threaded.judge_scrapes(["a", "b"], timed_out_pods).failure) is fails


@pytest.mark.parametrize(("peak", "fails"), [(threaded.MAX_REPLICAS - 1, False), (threaded.MAX_REPLICAS, True)])
def test_the_peak_must_stay_below_the_maximum_of_the_hpa(peak, fails):
    assert bool(threaded.judge_step_cost([], peak).failure) is fails


def test_slow_and_failed_requests_are_reported_as_late_beside_the_peak():
    sent = [Request(0.0, 0.5, OK), Request(1.0, 9.0, OK), Request(2.0, 0.1, "ConnectionError")]
    assert threaded.judge_step_cost(sent, 11).measured == "2 of 3 late (1 failed); peak 11 replicas, 6 needed"


def test_the_client_keeps_up_the_step_even_if_every_request_times_out():
    assert threaded.STEP_RPS * TIMEOUT_SECONDS < MAX_IN_FLIGHT


def test_prometheus_scrapes_the_model_with_the_timeout_that_the_suite_looks_for():
    documents = yaml.safe_load_all((CONFIG / "dependencies.yaml").read_text())
    (config,) = [yaml.safe_load(each["data"]["prometheus.yml"]) for each in documents if each["kind"] == "ConfigMap"]
    (job,) = [
        job
        for job in config["scrape_configs"]
        if threaded.NAMESPACE in job["kubernetes_sd_configs"][0]["namespaces"]["names"]
    ]
    assert re.fullmatch(job["relabel_configs"][0]["regex"], threaded.MODEL.name)
    assert job["scrape_timeout"] == f"{threaded.SCRAPE_TIMEOUT_SECONDS:g}s"


def test_a_failure_of_the_threaded_suite_fails_the_run():
    results = Results(threaded=[ScalingVerdict("scale-up", "2 replicas", "too few")], is_complete=True)
    assert not results.has_passed
    assert "too few" in results.format()
