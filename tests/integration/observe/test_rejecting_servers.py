"""From each preset's series in a real Prometheus to the weights: a 4xx counts against a server, and a 429 does not."""

import time
from dataclasses import replace

import pytest
from support.eventually import PATIENCE_SECONDS
from support.model_servers import SERVERS, counter, gauge
from support.remote_write import sample, write

from trimtab_common.deadline import Deadline
from trimtab_common.policy.presets import load_preset, preset_names
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.instances import instance_metrics
from trimtab_controller.model.reason import Code
from trimtab_controller.model.state import PolicyState
from trimtab_controller.observe.observer import Observer

pytestmark = pytest.mark.integration

STATUSES = {
    # The error in a preset's standard series, and what replaces it: a rejection, and a 429 if that can be told apart.
    "bentoml": ("500", "401", "429"),
    "bentoml-legacy": ("500", "401", "429"),
    "envoy": ("5", "4", "4"),
    "fastapi": ("5xx", "4xx", "429"),
    "istio": ("503", "403", "429"),
    "knative": ("500", "404", "429"),
    "knative-legacy": ("5xx", "4xx", "4xx"),
    "litellm": ("503", "400", "429"),
    "max": ("500", "400", "429"),
    "mlserver": ("500", "404", "429"),
    "opentelemetry": ("500", "401", "429"),
    "opentelemetry-legacy": ("500", "401", "429"),
    "sglang": ("500", "401", "429"),
    "starlette-exporter": ("500", "422", "429"),
    "tei": ("inference", "tokenization", "overloaded"),
    "tensorflow-serving": ("INTERNAL", "NOT_FOUND", "RESOURCE_EXHAUSTED"),
    "tgi": ("generation", "validation", "overloaded"),
    "torchserve": ("Requests5XX", "Requests4XX", None),
    "trtllm-serve": ("500", "400", "429"),
    "vllm": ("5xx", "4xx", "429"),
}
STANDARD = {preset: series for (preset, _), (series, *_) in SERVERS.items()}
"""One server's series for each preset."""


def with_status(preset, status, factor=1.0):
    """Return the standard series with this status in place of the errors, at a multiple of their rate."""
    error = STATUSES[preset][0]
    series = []
    for name, labels, first, rate in STANDARD[preset]:
        if "error_type" in labels and error not in labels.values():
            continue  # a broken stream, which has no error status to replace
        replaced = {label: status for label, value in labels.items() if value == error}
        scale = factor if replaced or name == error else 1.0
        series.append((status if name == error else name, labels | replaced, first, scale * rate))
    return series


def series_by_server(preset):
    error, rejection, refusal = STATUSES[preset]
    healthy = with_status(preset, rejection, 0.0)
    busy = with_status(preset, refusal) if refusal else healthy
    if preset == "envoy":
        (refused_rps,) = (rate for _, labels, _, rate in busy if labels.get("envoy_response_code_class") == refusal)
        busy += counter("envoy_cluster_upstream_rq", refused_rps, envoy_response_code="429")
    if preset == "knative-legacy":
        busy = [(name, labels | {"response_code": "429"}, *values) for name, labels, *values in busy]
    broken = with_status(preset, rejection, 100.0)
    if preset == "tei":
        broken += counter("te_request_count", 99.0, method="single")
    partial = with_status(preset, rejection)
    return {
        "healthy": healthy,
        "busy": busy,
        "partial": partial,
        "broken": broken,
        "failing": with_status(preset, error),
    }


@pytest.fixture(scope="module")
def observed(backfilled_prometheus, policy):
    """By preset, a policy and two consecutive snapshots of its service."""
    now = time.time()
    url = backfilled_prometheus("", "--web.enable-remote-write-receiver")
    policies = {}
    for preset in STATUSES:
        rows = []
        for server, series in series_by_server(preset).items():
            for name, labels, first, rate in [*gauge("up", 1), *series]:
                samples = [sample(first + rate * second, now - 302 + second) for second in range(0, 301, 15)]
                rows.append(({**labels, "__name__": name, "job": preset, "instance": f"{server}:80"}, samples, []))
        write(url, rows)
        instances = {"selector": {"job": preset}, "key": "instance", "endpoint": "http://{instance}"}
        policies[preset] = policy(preset, **instances, signals={"preset": preset}, routing={})
    settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)
    observer = Observer(settings, kube=None, redis=None)
    ticks = [observer.observe(list(policies.values()), at, Deadline.after(PATIENCE_SECONDS)) for at in (now - 15, now)]
    observer.close()
    return {preset: (rules, [tick.services[rules.key] for tick in ticks]) for preset, rules in policies.items()}


def test_every_preset_with_rejections_has_a_test_case():
    assert {name for name in preset_names() if Signal.REJECTIONS in load_preset(name).queries} == set(STATUSES)


@pytest.mark.parametrize("preset", STATUSES)
def test_a_4xx_is_a_rejection_but_no_error_and_a_429_is_no_rejection(observed, preset):
    _, services = observed[preset]
    metrics = {instance.name: instance_metrics(instance, None) for instance in services[-1].instances}
    assert metrics["failing:80"].errors > 0.1
    assert metrics["partial:80"].rejections == pytest.approx(metrics["failing:80"].errors)
    assert metrics["partial:80"].errors == metrics["busy:80"].rejections == metrics["healthy:80"].rejections == 0


@pytest.mark.parametrize("preset", STATUSES)
def test_a_server_that_rejects_nearly_everything_is_ejected(observed, preset):
    rules, services = observed[preset]
    state = PolicyState()
    for service in services:
        pair = tuple(instance for instance in service.instances if instance.name in ("healthy:80", "broken:80"))
        plan, state = decide(rules, replace(service, instances=pair), state)
    assert {row.instance: row.why.code for row in plan.publish.endpoints if not row.weight} == {
        "broken:80": Code.Rejecting
    }
