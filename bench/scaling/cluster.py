"""`make bench-scaling.cluster`: repeat a scaling scenario on a real control plane, with a cold start of 60 s.

The controller, Prometheus with the preset's queries, the API server with a ScaledObject CRD and the HPA controller are
real. The servers are simulated (`pods.py`), and KEDA's operator is a stand-in. Three setups receive the same requests:
Trimtab with its own HPA, Trimtab steering an untuned ScaledObject, and ScaledObjects alone. Each result is reported
next to that of the pure simulation.

TRACE (synthetic:waves), BENCH_FLEETS (cache; one LLM profile) and BENCH_MINUTES (60) select the scenario. The
controller's log is kept in out/.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import yaml

from bench.report import Report
from bench.scaling import scalers
from bench.scaling.cases import MEAN_LOAD_REPLICAS, load_trace
from bench.scaling.frontier import cheapest_within
from bench.scaling.pods import NAMESPACE, SimulatedPods, serve_metrics
from bench.scaling.profiles import PROFILES
from bench.scaling.service import BUSY_CORES, MAX_REPLICAS, MIN_REPLICAS, SYNC_SECONDS, simulate_scaling
from bench.scaling.traces import Trace
from bench.zero.environment import deployment, start_controller
from lab.cluster.control_plane import Cluster
from lab.cluster.keda import VERSION, Keda
from lab.process import wait_until
from lab.prometheus import PrometheusServer
from lab.redis import RedisServer

WARM_SECONDS = 60.0
UNTUNED_TARGET = 16
TARGET_FRACTIONS = tuple(0.25 * 1.25**n for n in range(8))
"""KEDA's targets, as fractions of a replica's in-flight count at its knee."""
MAX_COST_RATIO = 1.15
OURS, STEERED = "trimtab", "keda-steered"
POLLS_PER_SYNC = 5
"""How often KEDA reconciles and Prometheus' targets are updated in each sync period of the HPA."""
LOG = Path("out/scaling-cluster.log")


def build_policy(name: str) -> dict[str, Any]:
    """Return the shipped vLLM policy, with this service's name and the benchmark's replica bounds."""
    document: dict[str, Any] = yaml.safe_load((scalers.POLICIES / "vllm.yaml").read_text())
    spec = document["spec"]
    document["metadata"]["name"] = spec["instances"]["selector"]["service"] = spec["concurrency"]["queue"] = name
    spec["mode"] = "enforce"
    spec["scaling"] |= {"scaleTargetRef": {"name": name}, "minReplicas": MIN_REPLICAS, "maxReplicas": MAX_REPLICAS}
    if name == STEERED:
        scalers.TrimtabOverKeda.customize_policy(spec["scaling"])
    return document


def build_scaled_object(name: str, target: int, prometheus: str) -> dict[str, Any]:
    """Return a ScaledObject that scales the Deployment to `target` running requests per replica."""
    query = f'sum(vllm:num_requests_running{{service="{name}"}})'
    trigger = {
        "type": "prometheus",
        "metadata": {"serverAddress": prometheus, "query": query, "threshold": str(target)},
    }
    spec = {
        "scaleTargetRef": {"name": name},
        "minReplicaCount": MIN_REPLICAS,
        "maxReplicaCount": MAX_REPLICAS,
        "triggers": [trigger],
    }
    return {"apiVersion": VERSION, "kind": "ScaledObject", "metadata": {"name": name}, "spec": spec}


def run(pods: SimulatedPods, trace: Trace, targets: dict[str, int], first: int) -> None:
    """Start the cluster and all scalers, and replay the trace in real time. Results are left in `pods.outcomes`."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        address = stack.enter_context(serve_metrics(pods))
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        prometheus = stack.enter_context(PrometheusServer.start(folder / "prometheus", scrape_interval="15s"))
        hpa_defaults: dict[str, Any] = {"hpa_sync_seconds": SYNC_SECONDS, "hpa_downscale_stabilization_seconds": 300.0}
        cluster = stack.enter_context(Cluster.start(folder / "cluster", hooks=pods.hooks(), **hpa_defaults))
        cluster.kubelet.period_seconds = 2.0  # it lists all pods each time
        api, keda = cluster.api(), Keda(cluster)
        api.post("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        cluster.metrics.set(NAMESPACE, "*", BUSY_CORES / scalers.REQUESTED_CORES, 2**29)
        for name in pods.outcomes:
            api.post(f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments", deployment(name, first))
        wait_until(lambda: len(pods.targets(address)) == first * len(pods.outcomes), 600.0, "the first pods")
        for name, target in targets.items():
            text = json.dumps(build_scaled_object(name, target, prometheus.url))
            cluster.kubectl("apply", f"--namespace={NAMESPACE}", "--filename=-", stdin=text)
        (folder / "policies").mkdir()
        for name in (OURS, STEERED):
            (folder / f"policies/{name}.yaml").write_text(json.dumps(build_policy(name)))
        LOG.parent.mkdir(exist_ok=True)
        LOG.unlink(missing_ok=True)
        stack.enter_context(start_controller(folder / "policies", prometheus.url, redis.url, cluster, LOG))
        pods.start_traffic(trace)
        began = time.monotonic()
        for poll in range(1, POLLS_PER_SYNC * int(trace.seconds / SYNC_SECONDS) + 1):
            keda.reconcile()
            prometheus.set_targets(pods.targets(address))
            time.sleep(max(0.0, began + poll * SYNC_SECONDS / POLLS_PER_SYNC - time.monotonic()))
            if poll % POLLS_PER_SYNC == 0:
                pods.record_replicas(SYNC_SECONDS)
            if poll % (4 * POLLS_PER_SYNC) == 0:
                print(*(f"{name} {o.replicas[-1]}" for name, o in pods.outcomes.items()), sep=", ", flush=True)
        pods.count_violations()


def main() -> int:
    """Run the scenario on the cluster and in simulation, print both, and return the exit code."""
    name, hours = os.environ.get("TRACE", "synthetic:waves"), float(os.environ.get("BENCH_MINUTES", "60")) / 60.0
    profile, trace = PROFILES[os.environ.get("BENCH_FLEETS", "cache")], load_trace(name, hours)
    if trace is None:
        print(f"no trace: {name}", file=sys.stderr)
        return 2
    trace = trace.truncated(hours).scaled_to_mean(MEAN_LOAD_REPLICAS * profile.knee.rps)
    first = max(1, round(trace(0.0) / profile.knee.rps / 0.7))
    tuned = {f"keda-{target}": target for target in (round(part * profile.knee.in_flight) for part in TARGET_FRACTIONS)}
    pods, report = (
        SimulatedPods(profile, (OURS, STEERED, *tuned), WARM_SECONDS),
        Report(f"{trace.name} on a real control plane"),
    )
    run(pods, trace, {STEERED: UNTUNED_TARGET, **tuned}, first)
    models = {OURS: scalers.Trimtab(profile), STEERED: scalers.TrimtabOverKeda(profile, SYNC_SECONDS, UNTUNED_TARGET)}
    for name, real in pods.outcomes.items():
        scaler = models.get(name) or scalers.Keda("running", tuned[name])
        model = simulate_scaling(trace, profile, scaler, initial_replicas=first, warm_seconds=WARM_SECONDS)
        report.row(
            scaler=name,
            hours=real.hours,
            over_slo_percent=100.0 * real.violation_ratio,
            over_need=real.overshoot(trace, profile),
            simulated_hours=model.hours,
            simulated_percent=100.0 * model.violation_ratio,
        )
    for name in models:
        ours = pods.outcomes[name]
        best = cheapest_within({other: pods.outcomes[other] for other in tuned}, ours.violation_ratio)
        ratio = None if best is None else ours.hours / pods.outcomes[best].hours
        label = f"replica-hours of {name} / of the best target that misses no more"
        report.check(label, ratio, f"<= {MAX_COST_RATIO}", ratio is None or ratio <= MAX_COST_RATIO)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
