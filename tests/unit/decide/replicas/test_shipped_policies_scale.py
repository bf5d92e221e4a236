"""Each shipped policy, and the README's, grows under load and returns to its minimum, against the HPA model."""

import re
from pathlib import Path

import pytest
import yaml
from support.decide.rule_world import Controller, fleet

from trimtab_common.kubernetes.quantity import parse_quantity
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.hpa_documents.parse import parse_autoscaler
from trimtab_controller.hpa_documents.patch import apply_body
from trimtab_controller.hpa_model.behavior import History
from trimtab_controller.hpa_model.replica_calculator import Failed, Pod, PodMetric, PodsAverage, Replicas, Utilization
from trimtab_controller.hpa_model.sync import Hpa, SyncInputs, sync
from trimtab_controller.model.snapshot import Known, PodRequests, QueueView, ScaleView

ROOT = Path(__file__).parents[4]
CAPACITY_RPS = 100.0
OWNED_BY_TRIMTAB = [
    {
        "manager": "trimtab",
        "operation": "Apply",
        "fieldsV1": {"f:spec": {"f:minReplicas": {}, "f:maxReplicas": {}, "f:metrics": {}}},
    }
]


def example(page, kind):
    blocks = re.findall(r"```yaml\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    return yaml.safe_load(next(block for block in blocks if f"\nkind: {kind}\n" in block))


DOCUMENTS = {path.stem: yaml.safe_load(path.read_text()) for path in sorted((ROOT / "policies").glob("*.yaml"))}
DOCUMENTS["README"] = example("README.md", "LoadPolicy")
DOCUMENTS["README"]["spec"]["scaling"] = {"scaleTargetRef": {"name": "embeddings"}, "minReplicas": 2, "maxReplicas": 3}
POLICIES = {name: document for name, document in DOCUMENTS.items() if "scaling" in document.get("spec", {})}
MANUALS_POD = example("docs/operate.md", "Deployment")["spec"]["template"]["spec"]["containers"][0]["resources"]
RESOURCES = {"fastapi": {"requests": {"cpu": "1", "memory": "1Gi"}}}
"""The pods of the policies that say that they need other requests than the manual's pod has."""


class Cluster:
    """A workload whose pods start at once, with metrics-server and the HPA that the controller writes."""

    def __init__(self, policy, resources):
        self.policy = policy
        self.controller = Controller(policy)
        self.requested = {*resources.get("requests", ()), *resources.get("limits", ())}
        self.replicas = policy.spec.scaling.min.floor
        self.hpa = None
        self.history = History()

    def run_until(self, is_done, rps):
        for _ in range(240):
            self._tick(rps / self.replicas / CAPACITY_RPS)
            if is_done(self.replicas):
                return
        pytest.fail(f"{self.replicas} replicas after an hour: {self.controller.plans[-1].sentence()}")

    def _tick(self, load):
        busy = min(load, 1.0)
        seconds, queued = (10.0, 50.0) if load > 1.0 else (0.05, 0.0)
        tokens = {Signal.TTFT: seconds, Signal.ITL: 0.02} if self.policy.spec.slo.tokens else {}
        servers = fleet(busy * CAPACITY_RPS, seconds, size=self.replicas, queued=queued, extra=tokens)
        self.apply(servers, busy)

    def apply(self, servers, busy, **readings):
        requests = PodRequests(cpu="cpu" in self.requested, gpu="nvidia.com/gpu" in self.requested)
        scale = ScaleView(self.replicas, self.replicas, requests=requests)
        live = self.hpa and parse_autoscaler(self.hpa)
        plan = self.controller.tick(servers, hpa=Known(live), scale=Known(scale), **readings)
        assert plan.resize is None
        if plan.hpa:
            self.hpa = (self.hpa or {}) | apply_body(plan.hpa, self.policy.key, live)
            self.hpa["metadata"] |= {"uid": "1", "resourceVersion": "1", "managedFields": OWNED_BY_TRIMTAB}
        self._sync_hpa({"cpu": busy, "memory": 0.3})

    def _sync_hpa(self, usage):
        spec = self.hpa["spec"]
        pods = tuple(Pod(str(number)) for number in range(self.replicas))
        reads = {}
        for metric in spec["metrics"]:
            name, target = metric["resource"]["name"], metric["resource"]["target"]
            read = {pod.name: PodMetric(round(1000 * usage[name])) for pod in pods}
            if target["type"] == "AverageValue":
                reads[PodsAverage(round(1000 * parse_quantity(target["averageValue"])), name)] = read
            else:
                missing = Failed(f"missing request for {name}")
                reads[Utilization(target["averageUtilization"], name)] = read if name in self.requested else missing
        hpa = Hpa(tuple(reads), spec["minReplicas"], spec["maxReplicas"])
        inputs = SyncInputs(Replicas(self.replicas, self.replicas), pods, tuple(reads.values()))
        result, self.history = sync(hpa, inputs, self.history, at=self.controller.at)
        self.replicas = result.desired
        if not result.bypassed:
            active = {"type": "ScalingActive", "status": str(not result.error), "message": result.error}
            self.hpa["status"] = {"desiredReplicas": self.replicas, "conditions": [active]}


@pytest.mark.slow(except_for=["README"])
@pytest.mark.parametrize("name", POLICIES)
def test_the_hpa_of_an_example_policy_grows_under_load_and_returns_to_its_minimum(name):
    document = POLICIES[name]
    policy = LoadPolicy.model_validate(document | {"spec": document["spec"] | {"mode": "enforce"}})
    cluster = Cluster(policy, RESOURCES.get(name, MANUALS_POD))
    minimum = cluster.replicas
    needed = min(5, policy.spec.scaling.max.ceiling)
    assert needed > minimum
    cluster.run_until(lambda replicas: replicas >= needed, rps=0.95 * needed * CAPACITY_RPS)
    cluster.run_until(lambda replicas: replicas == minimum, rps=0.1 * CAPACITY_RPS)


WORKERS_WITH_METRICS = """
apiVersion: trimtab/v1
kind: LoadPolicy
metadata: {name: workers, namespace: models}
spec:
  instances:
    selector: {namespace: models, service: workers}
  signals:
    rate: {query: "sum by ($by) (rate(task_seconds_count{$selector}[$window]))"}
    latency:
      query: >-
        sum by ($by) (rate(task_seconds_sum{$selector}[$window]))
        / sum by ($by) (rate(task_seconds_count{$selector}[$window]))
    inFlight: {query: "sum by ($by) (running_tasks{$selector})"}
  slo: {latency: 1m}
  backlog: {list: tasks}
  scaling: {scaleTargetRef: {name: workers}, minReplicas: 1, maxReplicas: 20}
"""
"""The policy of 0.13.0's guide, which must keep working."""


@pytest.mark.slow
def test_workers_with_metrics_keep_up_with_their_list_and_return_to_their_minimum():
    policy = LoadPolicy.model_validate(yaml.safe_load(WORKERS_WITH_METRICS))
    cluster = Cluster(policy, MANUALS_POD)
    waiting = 0.0

    def run(minutes, arrival_rps):
        """Yield the wait in the list, and the replicas, in each tick. A task takes 0.5 s."""
        nonlocal waiting
        for _ in range(4 * minutes):
            finished = min(waiting + 15 * arrival_rps, 15 * cluster.replicas / 0.5)
            waiting += 15 * arrival_rps - finished
            workers = fleet(finished / 15 / cluster.replicas, 0.5, size=cluster.replicas)
            backlog = Known(QueueView(round(waiting), 0, in_list=round(waiting)))
            cluster.apply(workers, finished / 30 / cluster.replicas, queue=backlog)
            yield waiting / arrival_rps, cluster.replicas

    waits, replicas = zip(*run(45, arrival_rps=9.0), strict=True)
    assert sum(wait <= policy.spec.slo.latency for wait in waits) >= policy.spec.slo.quantile * len(waits)
    assert max(replicas) <= 7
    assert list(run(45, arrival_rps=0.2))[-1] == (0.0, 1)
