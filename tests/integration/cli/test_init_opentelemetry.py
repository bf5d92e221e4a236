"""`trimtab init` and `plan` with a real Prometheus that holds OpenTelemetry's series, scraped or pushed."""

import json

import pytest
import yaml
from support.remote_write import histogram, sample, write
from support.virtual_controller import run_commands_on

from lab.clock import VirtualClock
from lab.prometheus import PrometheusServer
from trimtab_common.settings import Settings
from trimtab_controller.commands.init import command as init_command
from trimtab_controller.observe.kubernetes.cluster_inventory import ClusterInventory, PodPorts

pytestmark = pytest.mark.integration
NOW = 1_750_000_000.0
FLAGS = ["--web.enable-remote-write-receiver", "--enable-feature=native-histograms"]
STABLE = "http_server_request_duration_seconds"
LEGACY = "http_server_duration_milliseconds"
SECONDS = 0.75
WORKER_ID = "0b6e1c5e-5f0a-4c55-9d52-6a1f0c7d2e11"


def server(labels, name=STABLE, *, every=15, native=False, ended=1):
    """Return ten minutes of a server's series, with two requests a second."""
    unit = 1000 if name == LEGACY else 1
    route = {"http_target": "/predict", "http_status_code": "200"}
    if name != LEGACY:
        route = {"http_route": "/predict", "http_response_status_code": "200"}
    labels = {**labels, **route}
    counts = [(2 * every * (n + 1), NOW - ended - 600 + every * n) for n in range(600 // every + 1)]
    if native:
        return [({**labels, "__name__": name}, [], [histogram(n, SECONDS * n, 0, at) for n, at in counts])]
    buckets = [("bucket", {"le": le}, share) for le, share in ((str(0.5 * unit), 0), (str(unit), 1), ("+Inf", 1))]
    return [
        ({**labels, **more, "__name__": f"{name}_{part}"}, [sample(factor * n, at) for n, at in counts], [])
        for part, more, factor in [("count", {}, 1), ("sum", {}, SECONDS * unit), *buckets]
    ]


def up(labels):
    return [({**labels, "__name__": "up"}, [sample(1, NOW - 601 + 15 * n) for n in range(41)], [])]


def target(job, port=8080):
    return {"job": job, "service": job, "namespace": "models", "pod": f"{job}-0", "instance": f"10.0.0.1:{port}"}


def scraped(job, name=STABLE, port=8080, **options):
    return [*up(target(job, port)), *server(target(job, port), name, **options)]


def workers(job, labels, **options):
    names = [f"{labels.get('k8s_pod_name', 'pod')}-worker-{n}" for n in "ab"]
    return [series for name in names for series in server({"job": job, "instance": name, **labels}, **options)]


COLLECTOR = {**target("collector", 8889), "namespace": "telemetry"}
K8S = {"k8s_namespace_name": "models"}
RECOGNISED = {
    "scraped": scraped("scraped"),
    "scraped-legacy": scraped("scraped-legacy", LEGACY),
    "scraped-native": scraped("scraped-native", native=True),
    "both-names": [*scraped("both-names"), *server(target("both-names"), LEGACY)],
    "exporter-port": scraped("exporter-port", port=9464),
    "by-address": server({"job": "by-address", "instance": "10.0.0.2:7000"}, every=60),
    "by-address-legacy": server({"job": "by-address-legacy", "instance": "10.0.0.3:7000"}, LEGACY),
    "by-address-native": server({"job": "by-address-native", "instance": "10.0.0.4:7000"}, native=True, every=60),
    "by-pod": workers("models/by-pod", {"namespace": "models", "pod": "by-pod-0"}),
    "by-attribute": [
        *workers("by-attribute", {**K8S, "k8s_pod_name": "by-attribute-0"}),
        *workers("by-attribute", {**K8S, "k8s_pod_name": "stopped"}, ended=200),
    ],
    "relayed": server({**COLLECTOR, **K8S, "exported_job": "relayed", "k8s_pod_name": "relayed-0"}),
}
LEFT_OUT = {
    "anonymous": (server({"job": "anonymous", "instance": WORKER_ID}), "neither a pod nor an address"),
    "no-namespace": (server({"job": "no-namespace", "k8s_pod_name": "p"}), "name a pod, but no namespace"),
    "exported": (server({**COLLECTOR, "exported_job": "exported"}), "the labels of the collector"),
    "honored": (server({**COLLECTOR, "job": "honored", "instance": WORKER_ID}), "the labels of the collector"),
    "dotted": (server({"job": "dotted"}, "http.server.request.duration"), "`latency` and `rate` as PromQL"),
    "dotted-native": (server({"job": "dotted-native"}, "http.server.duration", native=True), "underscores and units"),
    "spring in models": (scraped("spring", "http_server_requests_seconds"), "matches no preset"),
    "web in models": (scraped("web", "http_request_duration_seconds"), "Try `preset: fastapi`"),
}
INFRASTRUCTURE = server({"job": "grafana", "namespace": "monitoring"}, "http_request_duration_seconds")


@pytest.fixture(scope="module")
def prometheus(tmp_path_factory):
    groups = [*RECOGNISED.values(), *(series for series, _ in LEFT_OUT.values()), up(COLLECTOR), INFRASTRUCTURE]
    with PrometheusServer.start(tmp_path_factory.mktemp("prometheus"), flags=FLAGS) as running:
        write(running.url, [series for group in groups for series in group])
        yield running


@pytest.fixture
def run(command, prometheus, tmp_path, monkeypatch):
    run_commands_on(VirtualClock(NOW), monkeypatch)
    monkeypatch.chdir(tmp_path)
    return lambda *words: command(*words, "--kubernetes=off", f"--prometheus-url={prometheus.url}")


def test_each_server_gets_a_policy_from_which_plan_reads_its_latency(run, tmp_path):
    done = run("init")
    assert done.returncode == 0, done.stderr
    documents = [yaml.safe_load(path.read_text()) for path in (tmp_path / "fleet").iterdir()]
    specs = {document["metadata"]["name"]: document["spec"] for document in documents}
    presets = {name: spec["signals"]["preset"] for name, spec in specs.items()}
    assert presets == {name: "opentelemetry-legacy" if "legacy" in name else "opentelemetry" for name in RECOGNISED}
    assert {name for name, spec in specs.items() if spec["signals"]["window"] != "1m"} == {
        "by-address",
        "by-address-native",
    }
    assert {spec["slo"]["latency"] for spec in specs.values()} == {"1.5s"}

    plans = json.loads(run("plan", "--policies=fleet", "-o", "json").stdout)["plans"]
    assert len(plans) == len(RECOGNISED)
    for plan in plans:
        latencies = [row["latency"] for row in plan["publish"]["endpoints"] if row["instance"] != "stopped"]
        assert latencies == [pytest.approx(SECONDS)], plan


def test_a_port_that_nothing_shows_is_reported_as_a_guess(run, tmp_path):
    problems = json.loads(run("init", "--output=json").stdout)["problems"]
    guessed = {line.split()[3].partition("/")[2] for line in problems if line.startswith("the port of ")}
    assert guessed == {"exporter-port", "by-pod", "by-attribute", "relayed"}
    assert "the port is a guess" in (tmp_path / "fleet" / "models.by-pod.yaml").read_text()
    assert ':7000"' in (tmp_path / "fleet" / "default.by-address.yaml").read_text()


def test_kubernetes_gives_the_port_and_workload_of_a_pod_that_pushes(prometheus, monkeypatch):
    pod = ("models", "by-attribute-0")
    cluster = ClusterInventory(workloads={pod: ("Deployment", "ranker")}, pod_ports={pod: PodPorts(targets=(7860,))})
    monkeypatch.setattr(init_command.KubeApi, "connect", lambda _settings: "api")
    monkeypatch.setattr(init_command, "read_cluster", lambda *_arguments: cluster)
    monkeypatch.setattr(init_command.operators, "check_replicas", lambda _kube, service, *_: service)
    _, fleet, _ = init_command.discover_fleet(Settings(prometheus_url=prometheus.url), ["models"], NOW)
    (service,) = (each for each in fleet if each.target.labels["job"] == "by-attribute")
    assert (service.key, service.endpoint) == ("k8s_pod_name", "http://{pod_ip}:7860")
    assert (service.workload, service.replicas, service.instances) == (("Deployment", "ranker"), 1, 1)


def test_each_other_job_with_http_metrics_is_named_once_with_the_reason(run):
    problems = json.loads(run("init", "--output=json").stdout)["problems"]
    lines = [line.removeprefix("job ") for line in problems if "is left out" in line]
    reasons = dict(line.split(" is left out: ") for line in lines)
    assert len(lines) == len(reasons)
    assert reasons.keys() == LEFT_OUT.keys()
    for job, (_, reason) in LEFT_OUT.items():
        assert reason in reasons[job]


def test_a_job_of_the_monitoring_stack_is_named_once_if_its_namespace_is_searched(run):
    done = run("init", "-n", "monitoring")
    assert done.returncode == 1
    (line,) = (line for line in done.stderr.splitlines() if "job " in line)
    assert line.startswith("trimtab: job grafana in monitoring is left out: it has http_request_duration_seconds_count")
