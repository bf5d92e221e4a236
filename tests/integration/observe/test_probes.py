"""A pod's probes are not demand, whatever their path, according to a real Prometheus."""

import time

import pytest
from support.eventually import PATIENCE_SECONDS

from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.pods import parse_pod
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.observe.kubernetes.roster import Roster
from trimtab_controller.observe.observer import Observer

pytestmark = pytest.mark.integration

PRESETS = {
    "fastapi": ("http_request_duration_seconds", "handler", "method"),
    "starlette-exporter": ("starlette_request_duration_seconds", "path", "method"),
    "mlserver": ("rest_server_request_duration_seconds", "path", "method"),
    "opentelemetry": ("http_server_request_duration_seconds", "http_route", "http_request_method"),
    "opentelemetry-legacy": ("http_server_duration_milliseconds", "http_target", "http_method"),
}
RATES = {
    "idle": {("GET", "/"): 0.1, ("GET", "/ping"): 1.0, ("HEAD", "/api/v1/readyz"): 1.0},
    "posts-to-the-probed-path": {("GET", "/"): 0.1, ("POST", "/"): 0.02},
    "gets-another-path": {("GET", "/"): 0.1, ("GET", "/speak"): 0.02},
    "gets-the-probed-path": {("GET", "/"): 5.0},
}
DEMAND = {"idle": 0.0, "posts-to-the-probed-path": 0.02, "gets-another-path": 0.02, "gets-the-probed-path": 5.0}
POD = {
    "metadata": {"name": "idle", "uid": "1"},
    "spec": {"containers": [{"readinessProbe": {"httpGet": {"path": "/?deep=1"}}}]},
    "status": {},
}


def past(began):
    for histogram, path_label, method_label in PRESETS.values():
        for name in (f"{histogram}_count", f"{histogram}_sum"):
            yield f"# TYPE {name} unknown"
            for pod, rates in RATES.items():
                for (method, path), rate in rates.items():
                    series = f'{name}{{service="svc",pod="{pod}",{path_label}="{path}",{method_label}="{method}"}}'
                    yield from (f"{series} {rate * second} {began + second}" for second in range(0, 301, 15))
    yield "# EOF\n"


def test_only_the_requests_that_probes_explain_are_left_out(backfilled_prometheus, redis_client, policy):
    began = int(time.time()) - 600
    url = backfilled_prometheus("\n".join(past(began)))
    settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)
    for preset in PRESETS:
        made = policy(signals={"preset": preset}, routing={})
        observer = Observer(settings, kube=None, redis=redis_client)
        observer.membership.remember(made.key, Roster(pods=(parse_pod(POD),)), ())
        service = observer.observe([made], began + 301, Deadline.after(PATIENCE_SECONDS)).services[made.key]
        observer.close()
        assert service.metrics_problem is None, preset
        assert {each.name: each.fresh_value(Signal.RATE) for each in service.instances} == pytest.approx(DEMAND), preset
