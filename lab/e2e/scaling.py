"""The scaling suite: a CPU-bound FastAPI model under an HPA, with a client and a queue worker."""

import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Any

import yaml

from lab.e2e.clients import PredictionLoad, Worker, predict
from lab.e2e.cluster import REDIS, Cluster, Deployment
from lab.e2e.commands import E2eError, poll, report, run, wait_for
from lab.e2e.images import TRIMTAB_IMAGE
from lab.e2e.paths import CONFIG, LOGS, SOURCE, STATE
from lab.e2e.verdict import ScalingVerdict, format_counts, judge_requests, judge_steadiness, judge_worker
from trimtab import Balancer, RequestQueue

NAMESPACE = "serving"
MODEL = Deployment("model-service", 2, NAMESPACE)
CONTROLLER = Deployment("trimtab", 1, NAMESPACE)
POLICY = f"{NAMESPACE}/{MODEL.name}"

LOW_RPS = 2.0
HIGH_RPS = 12.5
HIGH_REPLICAS = 4
"""`HIGH_RPS` overloads two replicas, and takes 83 % of the CPU of three and 63 % of four, so the HPA has one answer."""
SETTLE_SECONDS = 45.0
"""A fleet that keeps its size for this long is steady. It exceeds the policy's cooldowns and the HPA's window."""
EDIT_WATCH_SECONDS = 90.0
"""Covers the first minute of arrivals that the controller counts after an edit, and the HPA's reaction to it."""
SCALE_TIMEOUT_SECONDS = 420.0
FOLLOW_TIMEOUT_SECONDS = 60.0
"""How long the controller and a client may take to follow a change of the policy or of the pods."""


def run_scaling_suite(cluster: Cluster) -> Iterator[ScalingVerdict]:
    """Deploy the model and the controller, and yield the verdict of each check."""
    report("starting the FastAPI model and the controller")
    cluster.deploy_model(MODEL, max_replicas=10, stabilization_seconds=20)
    policy = yaml.safe_load((CONFIG / "model-policy.yaml").read_text())
    _apply_chart(policy)
    cluster.wait_until_ready(CONTROLLER)

    redis_url = f"redis://{cluster.service_ip(REDIS.name)}:6379/0"
    with Balancer(POLICY, redis_url) as balancer, RequestQueue(POLICY, redis=redis_url) as queue:
        yield from ScalingChecks(cluster, policy, balancer, queue).run()


class ScalingChecks:
    """Checks on a running installation. Each continues from the state that the one before it left."""

    def __init__(self, cluster: Cluster, policy: dict[str, Any], balancer: Balancer, queue: RequestQueue) -> None:
        self._cluster = cluster
        self._policy = policy
        self._balancer = balancer
        self._queue = queue

    def run(self) -> Iterator[ScalingVerdict]:
        """Yield the verdicts.

        Raises:
            E2eError: the fleet or the policy did not reach the state that the next check needs.
        """
        yield self._check_ranking("ranking")
        with PredictionLoad(partial(predict, self._balancer), HIGH_RPS) as load:
            yield self._await_replicas("scale-up", HIGH_REPLICAS, SETTLE_SECONDS)
            yield self._check_ranking("ranking after scale-up")

            self._edit_policy("scaling", demand={})
            yield judge_steadiness("edit: demand", [HIGH_REPLICAS, *self._sample_replicas(EDIT_WATCH_SECONDS)])

            self._edit_policy("scaling", demand=None)  # its reserve would keep the replicas for several minutes
            load.rps = LOW_RPS
            yield self._await_replicas("scale-down", MODEL.replicas)
            yield self._check_ranking("ranking after scale-down")

            per_instance = self._policy["spec"]["concurrency"]["perInstance"]
            yield self._check_worker("queue limit", limit=per_instance * MODEL.replicas)
            self._edit_policy("concurrency", max=3)
            yield self._check_worker("edit: queue limit", limit=3)
            self._cluster.wait_until_gone(pod for pod in self._cluster.pods.of(MODEL.name) if pod.is_terminating)
        yield judge_requests("requests", Counter(load.outcomes()))

    def _check_ranking(self, check: str) -> ScalingVerdict:
        def is_current() -> bool:
            status = self._balancer.status()
            endpoints = {f"http://{pod.ip}:8000" for pod in self._cluster.pods.serving(MODEL.name)}
            return status.state == "fresh" and set(status.serving) == endpoints

        failure = "" if poll(is_current, FOLLOW_TIMEOUT_SECONDS) else "the client does not use exactly the ready pods"
        status = self._balancer.status()
        return ScalingVerdict(check, f"{len(status.serving)} servers, {status.state}", failure)

    def _await_replicas(self, check: str, expected: int, settle_seconds: float = 0.0) -> ScalingVerdict:
        started_at = reached_at = time.monotonic()
        counts = []
        for replicas in self._sample_replicas(SCALE_TIMEOUT_SECONDS):
            counts.append(replicas)
            if replicas != expected or len(self._cluster.pods.serving(MODEL.name)) != expected:
                reached_at = time.monotonic()
            elif time.monotonic() - reached_at >= settle_seconds:
                return ScalingVerdict(check, f"{format_counts(counts)} in {reached_at - started_at:.0f} s")
        raise E2eError(f"{check}: expected {expected} ready replicas, but saw {format_counts(counts)}")

    def _check_worker(self, check: str, limit: int) -> ScalingVerdict:
        wait_for(f"a queue limit of {limit}", lambda: self._queue.inspect().limit == limit, FOLLOW_TIMEOUT_SECONDS)
        worker = Worker(self._queue, self._balancer)
        worker.run_backlog()
        return judge_worker(check, limit, worker.peak_in_flight, Counter(worker.outcomes))

    def _sample_replicas(self, seconds: float) -> Iterator[int]:
        """Yield the Deployment's requested replicas once a second."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            yield self._cluster.requested_replicas(MODEL)
            time.sleep(1)

    def _edit_policy(self, section: str, **fields: object) -> None:
        """Change fields of the policy, and wait until the controller has loaded it without a restart."""
        report(f"editing {section}: {fields}")
        loads = self._count_policy_loads()
        self._policy["spec"][section] |= fields
        _apply_chart(self._policy)
        wait_for("the edited policy", lambda: self._count_policy_loads() > loads, FOLLOW_TIMEOUT_SECONDS)

    def _count_policy_loads(self) -> int:
        (pod,) = self._cluster.pods.of(CONTROLLER.name)
        log = (LOGS / "pods" / f"{pod.name}.trimtab.0.log").read_text()
        if "policy rejected" in log:
            raise E2eError(f"the controller rejected the policy; see the log of {pod.name}")
        return log.count("policies loaded")


def _apply_chart(policy: dict[str, Any]) -> None:
    policy_file = STATE / "model-policy.yaml"
    policy_file.write_text(yaml.safe_dump(policy))
    run(
        "helm",
        "upgrade",
        "--install",
        f"--namespace={NAMESPACE}",
        "trimtab",
        SOURCE / "charts/trimtab",
        f"--set=image={TRIMTAB_IMAGE}",
        f"--set=env.TRIMTAB_REDIS_URL=redis://{REDIS.name}.{REDIS.namespace}:6379/0",
        f"--set-file=policies.model={policy_file}",
    )
