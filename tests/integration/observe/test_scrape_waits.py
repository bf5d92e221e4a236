"""The wait in the servers' sockets, read from a real Prometheus' own measurements of its scrapes."""

import json

import pytest
from support.eventually import PATIENCE_SECONDS
from support.remote_write import sample, write

from trimtab._clock import SYSTEM_CLOCK
from trimtab_controller.cli import main

pytestmark = pytest.mark.integration

STEP_SECONDS = 15
REQUEST_SECONDS = 0.5
REQUESTS_PER_STEP = 21
METRIC = "http_server_request_duration_seconds"
SCRAPES = {
    "quick": lambda _: (0.01, 1),
    "blocked": lambda age: (6.05, 1) if age < 180 else (0.01, 1),
    "slow-page": lambda age: (6.0, 1) if age < 180 else (4.0, 1) if age < 420 else (0.001, 0),
    "network-fault": lambda age: (10.0, 0) if age < 180 and age % 30 else (0.01, 1),
}
"""The duration and `up` of a service's scrapes, by their age. The slow page began by refusing connections."""


@pytest.fixture(scope="module")
def url(backfilled_prometheus):
    url = backfilled_prometheus("", "--web.enable-remote-write-receiver")
    now = int(SYSTEM_CLOCK.time())
    times = range(now - 900, now + 300, STEP_SECONDS)
    counts = [REQUESTS_PER_STEP * step for step in range(len(times))]
    for service, scrape in SCRAPES.items():
        durations, ups = zip(*(scrape(now - at) for at in times), strict=True)
        series = [
            ("scrape_duration_seconds", {}, durations),
            ("up", {}, ups),
            (f"{METRIC}_count", {}, counts),
            (f"{METRIC}_sum", {}, [REQUEST_SECONDS * count for count in counts]),
            *((f"{METRIC}_bucket", {"le": le}, counts) for le in ("0.5", "+Inf")),
        ]
        for name, own_labels, values in series:
            labels = {"__name__": name, "service": service, "pod": "a", **own_labels}
            write(url, [(labels, [sample(value, at) for value, at in zip(values, times, strict=True)], [])])
    return url


@pytest.fixture
def run(url, redis_server, tmp_path, monkeypatch, capsys):
    (tmp_path / "policies").mkdir()
    for name in SCRAPES:
        instances = {"selector": {"service": name}, "endpoint": "http://{pod}:8000"}
        spec = {"instances": instances, "signals": {"preset": "opentelemetry"}, "slo": {"latency": "3s"}, "routing": {}}
        document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": name}, "spec": spec}
        (tmp_path / "policies" / f"{name}.yaml").write_text(json.dumps(document))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TRIMTAB_PROMETHEUS_URL", url)
    monkeypatch.setenv("TRIMTAB_PROMETHEUS_TIMEOUT_SECONDS", str(PATIENCE_SECONDS))
    monkeypatch.setenv("TRIMTAB_REDIS_URL", f"redis://127.0.0.1:{redis_server()}")
    monkeypatch.setenv("TRIMTAB_KUBERNETES", "off")

    def run(*arguments):
        main(arguments)
        return capsys.readouterr().out

    return run


def test_only_the_blocked_service_misses_its_slo(run):
    plans = json.loads(run("plan", "-o", "json"))["plans"]
    latencies = {plan["policy"].partition("/")[2]: plan["level"]["latency"] for plan in plans}
    assert latencies == pytest.approx({"quick": 0.475, "blocked": 6.0, "slow-page": 0.475, "network-fault": 0.475})


@pytest.mark.parametrize("command", ["plan", "status"])
def test_a_command_names_the_wait(run, command):
    assert run(command).count("includes a wait of 5.5") == 1
