"""Full workers behind pushed metrics, on a real Prometheus: `plan`, `status`, the log and `replay` all say so."""

import json
from contextlib import closing
from itertools import accumulate
from random import Random

import pytest
from support.eventually import PATIENCE_SECONDS
from support.remote_write import sample, write

from trimtab._clock import SYSTEM_CLOCK
from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_controller.cli import main
from trimtab_controller.observe.observer import Observer

pytestmark = pytest.mark.integration

SECONDS = 0.5
STEP_SECONDS = 15
SIGNALS = {"preset": "opentelemetry"}
METRIC = "http_server_request_duration_seconds"
WARNING = "models/full: warning: the mean in flight stays at 2 per server"


@pytest.fixture(scope="module")
def url(backfilled_prometheus):
    """Two services with a mean of 2 in flight: one has two busy workers, and the other has random arrivals."""
    url = backfilled_prometheus("", "--web.enable-remote-write-receiver")
    now = int(SYSTEM_CLOCK.time())
    times = range(now - 1800, now + 120, STEP_SECONDS)
    rng = Random(1)
    mean = 2 * STEP_SECONDS / SECONDS
    for service, deviation in (("full", 0.0), ("roomy", mean**0.5)):
        for pod in ("a", "b"):
            counts = list(accumulate(rng.gauss(mean, deviation) for _ in times))
            parts = [("count", {}, 1.0), ("sum", {}, SECONDS), *(("bucket", {"le": le}, 1.0) for le in ("1", "+Inf"))]
            for suffix, labels, factor in parts:
                series = {"__name__": f"{METRIC}_{suffix}", "service": service, "pod": pod, **labels}
                write(url, [(series, [sample(factor * n, at) for n, at in zip(counts, times, strict=True)], [])])
    return url


@pytest.fixture
def run(url, redis_server, tmp_path, monkeypatch, capsys):
    for name in ("full", "roomy"):
        instances = {"selector": {"service": name}, "endpoint": "http://{pod}:8000"}
        spec = {"instances": instances, "signals": SIGNALS, "slo": {"latency": "3s"}, "routing": {}}
        metadata = {"name": name, "namespace": "models"}
        document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
        (tmp_path / "policies").mkdir(exist_ok=True)
        (tmp_path / "policies" / f"{name}.yaml").write_text(json.dumps(document))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TRIMTAB_PROMETHEUS_URL", url)
    monkeypatch.setenv("TRIMTAB_PROMETHEUS_TIMEOUT_SECONDS", str(PATIENCE_SECONDS))
    monkeypatch.setenv("TRIMTAB_REDIS_URL", f"redis://127.0.0.1:{redis_server()}")
    monkeypatch.setenv("TRIMTAB_KUBERNETES", "off")

    def run(*arguments):
        return main([*arguments, "-o", "json"]), json.loads(capsys.readouterr().out)

    return run


@pytest.mark.parametrize("command", ["plan", "status"])
def test_a_single_evaluation_warns_only_of_the_full_service(run, command):
    exit_code, document = run(command)
    (warning,) = document["warnings"]
    assert warning.startswith(WARNING)
    assert (exit_code, document["problems"]) == (0, [])


def test_replay_notes_only_the_full_service(run):
    _, document = run("replay", "--policies=policies", "--save=history")
    assert ["the mean in flight stayed at 2" in json.dumps(each) for each in document["services"]] == [True, False]


def test_the_running_controller_reports_the_warning_once(url, policy, redis_client):
    settings = Settings(prometheus_url=url, prometheus_timeout_seconds=PATIENCE_SECONDS)
    logged = []
    observer = Observer(settings, kube=None, redis=redis_client, on_metric_warning=lambda _, text: logged.append(text))
    with closing(observer):
        for _ in range(2):
            observer.observe([policy("full", signals=SIGNALS)], SYSTEM_CLOCK.time(), Deadline.after(PATIENCE_SECONDS))
        assert observer.metric_warnings.texts() == logged
        observer.retain_only(())
        assert not observer.metric_warnings.texts()
    (warning,) = logged
    assert warning.startswith(WARNING)
