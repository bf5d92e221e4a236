"""`make bench-scaling.cluster`: an hour of `bench-scaling` on a real control plane, with pods that take 60 s to serve.

The daemon, Prometheus with the preset's queries, the API server with a ScaledObject CRD and the HPA controller are real. The servers are
simulated (`pods.py`), and KEDA's operator is a stand-in. Side by side, with the same requests: Trimtab with an HPA of its own, Trimtab over
an untuned ScaledObject, and ScaledObjects alone. Beside each stands what `bench-scaling` says of the same case.

TRACE (synthetic:waves), BENCH_FLEETS (cache; one LLM server) and BENCH_MINUTES (60) choose. The daemon's log stays in out/.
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
from bench.scaling.__main__ import LOAD, MOST_HOURS, PARTS, load
from bench.scaling.frontier import cheapest
from bench.scaling.kinds import KINDS
from bench.scaling.pods import NAMESPACE, Pods, scraped
from bench.scaling.service import BUSY_CORES, LEAST, MOST, SYNC_SECONDS, play
from bench.scaling.traces import Trace
from bench.zero.world import deployment, start_daemon
from lab.cluster.control_plane import Cluster
from lab.cluster.keda import VERSION, Keda
from lab.process import wait_until
from lab.prometheus import PrometheusServer
from lab.redis import RedisServer

WARM_SECONDS, UNTUNED = 60.0, 16
OURS, STEERED = "trimtab", "keda-steered"
LOOKS = 5
"""Of KEDA and of Prometheus' discovery, within a sync of the HPA."""
LOG = Path("out/scaling-cluster.log")


def policy(name: str) -> dict[str, Any]:
    """As shipped, but for names and bounds."""
    given: dict[str, Any] = yaml.safe_load((scalers.POLICIES / "vllm.yaml").read_text())
    spec = given["spec"]
    given["metadata"]["name"] = spec["instances"]["selector"]["service"] = spec["concurrency"]["queue"] = name
    spec["mode"] = "enforce"
    spec["scaling"] |= {"scaleTargetRef": {"name": name}, "minReplicas": LEAST, "maxReplicas": MOST}
    if name == STEERED:
        scalers.Steered.change(spec["scaling"])
    return given


def scaled_object(name: str, target: int, prometheus: str) -> dict[str, Any]:
    query = f'sum(vllm:num_requests_running{{service="{name}"}})'
    trigger = {
        "type": "prometheus",
        "metadata": {"serverAddress": prometheus, "query": query, "threshold": str(target)},
    }
    spec = {"scaleTargetRef": {"name": name}, "minReplicaCount": LEAST, "maxReplicaCount": MOST, "triggers": [trigger]}
    return {"apiVersion": VERSION, "kind": "ScaledObject", "metadata": {"name": name}, "spec": spec}


def run(pods: Pods, trace: Trace, targets: dict[str, int], first: int) -> None:
    """Until the trace ends. All that scale begin with its first request."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trimtab-bench-")))
        address = stack.enter_context(scraped(pods))
        redis = stack.enter_context(RedisServer.start(folder / "redis"))
        prometheus = stack.enter_context(PrometheusServer.start(folder / "prometheus", scrape_interval="15s"))
        as_usual: dict[str, Any] = {"hpa_sync_seconds": SYNC_SECONDS, "hpa_downscale_stabilization_seconds": 300.0}
        cluster = stack.enter_context(Cluster.start(folder / "cluster", hooks=pods.hooks(), **as_usual))
        cluster.kubelet.period_seconds = 2.0  # it lists all pods each time
        api, keda = cluster.api(), Keda(cluster)
        api.post("/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
        cluster.metrics.set(NAMESPACE, "*", BUSY_CORES / scalers.REQUESTED_CORES, 2**29)
        for name in pods.outcomes:
            api.post(f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments", deployment(name, first))
        wait_until(lambda: len(pods.targets(address)) == first * len(pods.outcomes), 600.0, "the first pods")
        for name, target in targets.items():
            text = json.dumps(scaled_object(name, target, prometheus.url))
            cluster.kubectl("apply", f"--namespace={NAMESPACE}", "--filename=-", stdin=text)
        (folder / "policies").mkdir()
        for name in (OURS, STEERED):
            (folder / f"policies/{name}.yaml").write_text(json.dumps(policy(name)))
        LOG.parent.mkdir(exist_ok=True)
        LOG.unlink(missing_ok=True)
        stack.enter_context(start_daemon(folder / "policies", prometheus.url, redis.url, cluster, LOG))
        pods.begin(trace)
        began = time.monotonic()
        for look in range(1, LOOKS * int(trace.seconds / SYNC_SECONDS) + 1):
            keda.reconcile()
            prometheus.set_targets(pods.targets(address))
            time.sleep(max(0.0, began + look * SYNC_SECONDS / LOOKS - time.monotonic()))
            if look % LOOKS == 0:
                pods.count(SYNC_SECONDS)
            if look % (4 * LOOKS) == 0:
                print(*(f"{name} {o.replicas[-1]}" for name, o in pods.outcomes.items()), sep=", ", flush=True)
        pods.end()


def main() -> int:
    name, hours = os.environ.get("TRACE", "synthetic:waves"), float(os.environ.get("BENCH_MINUTES", "60")) / 60.0
    kind, trace = KINDS[os.environ.get("BENCH_FLEETS", "cache")], load(name, hours)
    if trace is None:
        print(f"no trace: {name}", file=sys.stderr)
        return 2
    trace = trace.cut(hours).to_mean(LOAD * kind.knee[0])
    first = max(1, round(trace(0.0) / kind.knee[0] / 0.7))
    tuned = {f"keda-{target}": target for target in (round(part * kind.knee[1]) for part in PARTS[2:])}
    pods, report = Pods(kind, (OURS, STEERED, *tuned), WARM_SECONDS), Report(f"{trace.name} on a real control plane")
    run(pods, trace, {STEERED: UNTUNED, **tuned}, first)
    models = {OURS: scalers.Trimtab(kind), STEERED: scalers.Steered(kind, SYNC_SECONDS, UNTUNED)}
    for name, real in pods.outcomes.items():
        scaler = models.get(name) or scalers.Keda("running", tuned[name])
        model = play(trace, kind, scaler, first=first, warm_seconds=WARM_SECONDS)
        report.row(
            scaler=name, hours=real.hours, over_slo_percent=100.0 * real.share, over_need=real.over_need(trace, kind),
            simulated_hours=model.hours, simulated_percent=100.0 * model.share,
        )  # fmt: skip
    for name in models:
        ours = pods.outcomes[name]
        best = cheapest({other: pods.outcomes[other] for other in tuned}, ours.share)
        ratio = None if best is None else ours.hours / pods.outcomes[best].hours
        words = f"replica-hours of {name} / of the best target that misses no more"
        report.check(words, ratio, f"<= {MOST_HOURS}", ratio is None or ratio <= MOST_HOURS)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
