"""`trimtab init` with only a real Prometheus, loaded with real servers' metrics under the operator's labels."""

import json
from contextlib import closing

import pytest
from support.eventually import PATIENCE_SECONDS
from support.exporters import Exporters
from support.remote_write import sample, staleness_marker, write
from support.virtual_controller import run_commands_on

from lab.clock import VirtualClock
from lab.prometheus import PrometheusServer
from trimtab_common.deadline import Deadline
from trimtab_common.settings import Settings
from trimtab_controller.commands.init.discovery import find_model_servers
from trimtab_controller.observe.prometheus.client import PrometheusServer as Client

pytestmark = pytest.mark.integration
NOW = 1_750_000_000.0
"""When the commands run. In the past, because Prometheus refuses samples from the future."""
SCRAPES = [NOW - 31, NOW - 16, NOW - 1]
REMOTE_WRITE = ["--web.enable-remote-write-receiver"]


@pytest.fixture(autouse=True)
def _commands_run_at_now(monkeypatch):
    run_commands_on(VirtualClock(NOW), monkeypatch)


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory):
    with Exporters() as exporters:
        vllm = [exporters.target("vllm", f"llm-{i}", service="llm", ip=f"10.0.0.{i}") for i in (1, 2)]
        twice = [exporters.target("vllm", f"llm-{i}", service="llm-headless", ip=f"10.0.0.{i}") for i in (1, 2)]
        fastapi = exporters.target("fastapi", "api-1", service="api", namespace="web", port=8080)
        mlserver = exporters.target("mlserver", "rank-1", job="models/servers", container="rank", port=8082)
        targets = [*vllm, *twice, fastapi, mlserver]
        other = {"__name__": "shop_request_latency_count", "job": "shop", "namespace": "shops"}
        with PrometheusServer.start(tmp_path_factory.mktemp("prometheus"), flags=REMOTE_WRITE) as running:
            write(running.url, [series for target in targets for series in exporters.scraped(target, SCRAPES)])
            write(running.url, [(other, [sample(1, SCRAPES[-1])], [])])
            yield running


@pytest.fixture
def init(command, prometheus, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*flags):
        return command("init", "--kubernetes=off", f"--prometheus-url={prometheus.url}", *flags)

    return run


def test_init_writes_a_valid_policy_per_service_and_plan_shows_its_samples(init, command, prometheus):
    done = init()
    assert done.returncode == 0
    assert [line.split()[:3] for line in done.stdout.splitlines()[1:4]] == [
        ["models/llm", "vllm", "2"],
        ["models/rank", "mlserver", "1"],
        ["web/api", "fastapi", "1"],
    ]
    assert command("validate", "fleet").returncode == 0
    flags = ("--policies=fleet", f"--prometheus-url={prometheus.url}", "--kubernetes=off")
    assert f"trimtab plan {' '.join(flags)}" in done.stdout

    plans = json.loads(command("plan", *flags, "-o", "json").stdout)["plans"]
    latencies = {e["endpoint"]: e["latency"] for plan in plans for e in plan["publish"]["endpoints"]}
    assert all(latencies.values())
    assert latencies.keys() == {f"http://10.0.0.{i}:8000" for i in (1, 2)} | {
        "http://10.0.0.1:8080",  # metrics of FastAPI are on its own port, those of MLServer are not
    }


def test_generated_policy_explains_each_choice_in_a_comment(init, tmp_path):
    init()
    text = (tmp_path / "fleet" / "models.llm.yaml").read_text()
    assert "mode: observe " in text
    spec = text.partition("spec:\n")[2].splitlines()
    assert all("#" in line or line.endswith(":") for line in spec), text
    assert "slo: {latency: 8s}" in text
    assert "95 % took up to 4.8 s in the last hour" in text


def test_init_writes_to_the_configured_policy_folder(init, tmp_path):
    done = init("--policies=mine")
    assert "trimtab plan --policies=mine" in done.stdout
    assert (tmp_path / "mine" / "models.llm.yaml").exists()
    assert not (tmp_path / "fleet").exists()


def test_no_file_is_replaced_without_a_flag(init, tmp_path):
    init()
    policy = tmp_path / "fleet" / "models.llm.yaml"
    policy.write_text("mine")
    (tmp_path / "fleet" / "web.api.yaml").unlink()
    done = init()
    assert done.returncode == 0
    assert "Wrote 1 of 3 files into fleet" in done.stdout
    assert "kept as they are: fleet/models.llm.yaml, fleet/models.rank.yaml" in done.stderr
    assert policy.read_text() == "mine"
    assert (tmp_path / "fleet" / "web.api.yaml").exists()
    assert init("--overwrite").returncode == 0
    assert "vllm" in policy.read_text()


def test_a_server_whose_last_scrape_failed_is_found_and_one_that_is_gone_is_not(command, tmp_path):
    with Exporters() as exporters, PrometheusServer.start(tmp_path / "prometheus", flags=REMOTE_WRITE) as running:
        failing = exporters.scraped(exporters.target("vllm", "llm-1", service="llm"), SCRAPES[:-1])
        gone = exporters.scraped(exporters.target("vllm", "old-1", service="old"), SCRAPES[:-1])
        # A failed scrape sets `up` to 0 and marks the other series stale. Removing a target marks `up` stale too.
        for labels, samples, _ in [*failing, *gone]:
            is_up_of_failing = (labels["__name__"], labels["service"]) == ("up", "llm")
            samples.append(sample(0, SCRAPES[-1]) if is_up_of_failing else staleness_marker(SCRAPES[-1]))
        write(running.url, [*failing, *gone])
        done = command("init", "--kubernetes=off", f"--prometheus-url={running.url}", tmp_path / "fleet")
    assert done.returncode == 0, done.stderr
    assert [path.name for path in (tmp_path / "fleet").iterdir()] == ["models.llm.yaml"]


def test_a_server_is_found_from_its_first_scrape_on(prometheus):
    server = Client(
        prometheus.url, Settings(prometheus_url=prometheus.url, prometheus_timeout_seconds=PATIENCE_SECONDS)
    )
    with closing(server):
        server.reload_credentials()
        found = find_model_servers(
            lambda query: server.instant_query(query, SCRAPES[0] + 0.001, Deadline.after(PATIENCE_SECONDS))
        )
    assert sum(one.preset.name == "vllm" for one in found) == 4


def test_namespace_without_model_servers_lists_those_that_have_some(init, prometheus):
    done = init("-n", "model")
    assert done.returncode == 1
    assert done.stderr.splitlines()[-2:] == [
        f"trimtab: {prometheus.url} has no metrics of a known model server in model",
        "trimtab: there are model servers in models, web",
    ]


def test_likely_model_servers_are_named_when_none_is_recognised(init, tmp_path):
    done = init("-n", "shops")
    assert done.returncode == 1
    assert "has no metrics of a known model server in shops" in done.stderr
    assert "job shop has shop_request_latency_count: write a policy with `latency` and `rate` as PromQL" in done.stderr
    assert not (tmp_path / "fleet").exists()
