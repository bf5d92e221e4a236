"""A real Prometheus agent scrapes mock servers, renames their counters, and writes in batches to a second Prometheus.

The agent's relabeling stands in for OpenTelemetry's collector, which neither Debian nor conda-forge packages.
"""

import json
import re
import subprocess
import time
from contextlib import ExitStack, closing

import pytest
from support.collector import UNSUFFIXED_COUNTERS
from support.eventually import PATIENCE_SECONDS
from support.model_servers import counter, histogram, triton

from lab.mocks.mock_server import METRICS_TYPE, MockServer, Reply
from lab.ports import free_port
from lab.process import Process, http_ready
from lab.prometheus import PrometheusServer
from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_common.signals import Signal
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.state import PolicyState
from trimtab_controller.observe.observer import Observer

RPS = 5.0
TICK_SECONDS = 15
BATCH_SECONDS = 30
SETTLING_TICKS = 11
"""The store needs a whole rate window, and the controller must see several late deliveries."""
CHECKED_TICKS = 4
KEYS = {"envoy": "envoy_cluster_name", "triton": "instance"}


def envoy_cluster(name, code_class, milliseconds):
    return [
        *counter("envoy_cluster_upstream_rq_xx", RPS, envoy_cluster_name=name, envoy_response_code_class=code_class),
        *histogram("envoy_cluster_upstream_rq_time", RPS, milliseconds, envoy_cluster_name=name),
    ]


def exporter(series):
    """Return a server whose (name, labels, first value, rise per second) series follow the real time."""
    began = time.monotonic()

    def respond(_):
        seconds = time.monotonic() - began
        lines = []
        for name, labels, first, rate in series:
            pairs = ",".join(f'{label}="{value}"' for label, value in labels.items())
            lines.append(f"{name}{{{pairs}}} {first + rate * seconds}\n")
        return Reply("".join(lines).encode(), content_type=METRICS_TYPE)

    return MockServer(respond)


def start_agent(folder, addresses_by_job, store_url):
    renaming = {
        "source_labels": ["__name__"],
        "regex": f"({UNSUFFIXED_COUNTERS})",
        "target_label": "__name__",
        "replacement": "${1}_total",
    }
    config = {
        "global": {"scrape_interval": "15s"},
        "scrape_configs": [
            {"job_name": job, "static_configs": [{"targets": addresses}], "metric_relabel_configs": [renaming]}
            for job, addresses in addresses_by_job.items()
        ],
        "remote_write": [
            {"url": f"{store_url}/api/v1/write", "queue_config": {"batch_send_deadline": f"{BATCH_SECONDS}s"}}
        ],
    }
    (folder / "agent.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{free_port()}"
    usage = subprocess.run(["prometheus", "--help"], capture_output=True, check=True, timeout=PATIENCE_SECONDS)
    has_agent_flag = re.search(rb"--(\[no-\])?agent\b", usage.stdout + usage.stderr)  # since Prometheus 3
    command = [
        "prometheus",
        "--agent" if has_agent_flag else "--enable-feature=agent",
        "--config.file=agent.yml",
        "--storage.agent.path=wal",
        f"--web.listen-address={address}",
    ]
    ready = http_ready(f"http://{address}/-/ready")
    return Process.start("agent", command, log=folder / "agent.log", folder=folder, ready=ready)


@pytest.fixture
def store_url(tmp_path):
    clusters = [*envoy_cluster("broken", "5", 2), *envoy_cluster("a", "2", 400), *envoy_cluster("b", "2", 400)]
    with ExitStack() as stack:
        addresses = {
            "envoy": [stack.enter_context(exporter(clusters)).address],
            "triton": [stack.enter_context(exporter(triton())).address for _ in range(4)],
        }
        flags = ["--web.enable-remote-write-receiver"]
        store = stack.enter_context(PrometheusServer.start(tmp_path / "store", flags=flags))
        stack.enter_context(start_agent(tmp_path, addresses, store.url))
        yield store.url


def routed_policy(preset, key):
    spec = {
        "instances": {"selector": {"job": preset}, "key": key, "endpoint": f"http://{{{key}}}"},
        "signals": {"preset": preset},
        "slo": {"latency": "1s"},
        "routing": {},
    }
    metadata = {"name": preset, "namespace": "models"}
    return LoadPolicy.model_validate(
        {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    )


def readings(service, signal):
    return {instance.name: instance.fresh_value(signal) for instance in service.instances}


@pytest.mark.timeout(600)
def test_renamed_and_late_samples_give_the_true_rates_and_ranking(store_url):
    policies = [routed_policy(preset, key) for preset, key in KEYS.items()]
    settings = Settings(prometheus_url=store_url, prometheus_timeout_seconds=PATIENCE_SECONDS)
    ticks = []
    with closing(Observer(settings, kube=None, redis=None)) as observer:
        for _ in range(SETTLING_TICKS + CHECKED_TICKS):
            time.sleep(TICK_SECONDS)
            services = observer.observe(policies, time.time(), Deadline.after(PATIENCE_SECONDS)).services
            ticks.append([services[policy.key] for policy in policies])
    state = PolicyState()
    for envoy, tritons in ticks[SETTLING_TICKS:]:
        assert readings(envoy, Signal.RATE) == pytest.approx({"broken": RPS, "a": RPS, "b": RPS}, rel=0.05)
        assert readings(envoy, Signal.ERRORS) == {"broken": 1.0, "a": 0.0, "b": 0.0}
        assert list(readings(tritons, Signal.RATE).values()) == pytest.approx([RPS] * 4, rel=0.05)
        assert list(readings(tritons, Signal.LATENCY).values()) == pytest.approx([0.5] * 4)
        plan, state = decide(policies[0], envoy, state)
    assert {row.instance: row.weight for row in plan.publish.endpoints}["broken"] < 0.1
    assert 0 < tritons.store_lag_seconds <= BATCH_SECONDS + 5
