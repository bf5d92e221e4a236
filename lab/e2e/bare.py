"""The bare suite: a server without metrics, in a namespace without Prometheus or Redis, scaled for its jobs."""

import secrets
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import requests
import yaml

from lab.e2e.cluster import Cluster, Deployment
from lab.e2e.commands import report, run, wait_for
from lab.e2e.images import PYTHON_IMAGE, TRIMTAB_IMAGE
from lab.e2e.install import lower_cpu_request, run_in_shell
from lab.e2e.node import publish_service_names
from lab.e2e.paths import LOGS, PACKAGE, SOURCE
from lab.e2e.timeline import follow_replicas
from lab.e2e.verdict import ScalingVerdict
from lab.jsonl import JsonLinesTail

NAMESPACE = "studio"
MODEL = Deployment("video", 1, NAMESPACE)
CONTROLLER = Deployment("trimtab", 1, NAMESPACE)
GATEWAY = Deployment("trimtab-gateway", 2, NAMESPACE)
FLEET = SOURCE / "bare-fleet"
POLICY_FILE = f"{NAMESPACE}.{MODEL.name}.yaml"
RUNS = LOGS / "bare-runs.jsonl"
MAX_REPLICAS = 4
BURST_JOBS = 10
JOB_SECONDS = 40.0
"""Longer than a pod's default grace period."""
STEP_TIMEOUT_SECONDS = 480.0
"""Lets one replica finish the burst, so that a fleet which does not grow fails only that check."""


def run_bare_suite(cluster: Cluster) -> Iterator[ScalingVerdict]:
    """Deploy the server, install Trimtab from `init`, and yield the verdict of each check."""
    report("starting the server without metrics")
    _deploy_model(cluster)
    _install(cluster)
    jobs = Jobs(f"http://{cluster.service_ip(GATEWAY.name, NAMESPACE)}")
    wait_for("the gateway to accept a job", lambda: jobs.submit(JOB_SECONDS), STEP_TIMEOUT_SECONDS, 2)
    for _ in range(BURST_JOBS - 1):
        jobs.submit(JOB_SECONDS)
    counts, summary = follow_replicas(cluster, MODEL, jobs.have_ended, STEP_TIMEOUT_SECONDS)
    yield ScalingVerdict("growth for a burst", summary, "" if max(counts) > 1 else "the fleet did not grow")
    yield judge_runs("each job runs once", BURST_JOBS, jobs.results(), jobs.events())
    yield _check_return_to_minimum(cluster)
    _edit(POLICY_FILE, _enable_sleep)
    run("kubectl", "apply", "-k", FLEET)
    _, summary = follow_replicas(cluster, MODEL, lambda: not cluster.pods.of(MODEL.name), STEP_TIMEOUT_SECONDS)
    yield ScalingVerdict("sleep", summary, "the idle fleet did not sleep" if cluster.pods.of(MODEL.name) else "")
    jobs.submit(1.0)
    _, summary = follow_replicas(cluster, MODEL, jobs.have_ended, STEP_TIMEOUT_SECONDS)
    woken = judge_runs("a job wakes it", BURST_JOBS + 1, jobs.results(), jobs.events())
    yield ScalingVerdict(woken.check, summary, woken.failure)


def _check_return_to_minimum(cluster: Cluster) -> ScalingVerdict:
    """Require that the idle fleet shrinks to one pod, although its HPA can read no metric."""
    counts, summary = follow_replicas(
        cluster, MODEL, lambda: len(cluster.pods.serving(MODEL.name)) == 1, STEP_TIMEOUT_SECONDS
    )
    hpa = cluster.api.get(f"/apis/autoscaling/v2/namespaces/{NAMESPACE}/horizontalpodautoscalers/{MODEL.name}")
    failure = ""
    if counts[-1] != 1:
        failure = "the idle fleet did not return to its minimum"
    elif all(condition["reason"] != "FailedGetResourceMetric" for condition in hpa["status"]["conditions"]):
        failure = "the HPA has pod metrics, so this proves nothing"
    return ScalingVerdict("back to 1 without pod metrics", summary, failure)


def judge_runs(check: str, count: int, results: Sequence[int | None], events: Sequence[Any]) -> ScalingVerdict:
    """Require that each of `count` jobs has returned its own number, and has started on a server exactly once."""
    starts = Counter(each["number"] for each in events if each["event"] == "start")
    own = sum(result == number for number, result in enumerate(results))
    failure = ""
    if own != count:
        failure = f"{count - own} jobs have no result of their own"
    elif starts != Counter(range(count)):
        failure = "a job was cut, and ran again"
    return ScalingVerdict(check, f"{own} of {count} results, {starts.total()} runs", failure)


class Jobs:
    """The accepted jobs, numbered from 0."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._locations: list[str] = []

    def submit(self, seconds: float) -> bool:
        """Submit a job, and return whether it was accepted."""
        body = {"number": len(self._locations), "seconds": seconds}
        try:
            response = requests.post(f"{self._url}/render", json=body, headers={"Prefer": "respond-async"}, timeout=10)
        except requests.ConnectionError:
            return False
        if response.status_code != requests.codes.accepted:
            report(f"  a submission got {response.status_code}: {response.text[:200]}")
            return False
        self._locations.append(self._url + response.headers["Location"])
        return True

    def have_ended(self) -> bool:
        """Return whether no job is queued or running."""
        statuses = (requests.get(url, timeout=10).json().get("status") for url in reversed(self._locations))
        return all(status not in ("queued", "running", None) for status in statuses)

    def results(self) -> list[int | None]:
        """Return the number in each job's result."""
        return [requests.get(f"{url}/result", timeout=10).json().get("number") for url in self._locations]

    @staticmethod
    def events() -> list[dict[str, Any]]:
        """Return what the servers have logged."""
        return JsonLinesTail(RUNS).read()


def _deploy_model(cluster: Cluster) -> None:
    """Give the node GPUs and a volume, and start the server."""
    (node,) = cluster.api.get("/api/v1/nodes")["items"]
    gpus = {"nvidia.com/gpu": str(MAX_REPLICAS)}
    cluster.api.merge(f"/api/v1/nodes/{node['metadata']['name']}/status", {"status": {"capacity": gpus}})
    cluster.add_volume("bare-redis")
    paths = {"app": PACKAGE / "model", "logs": LOGS, "log_name": RUNS.name}
    cluster.apply("bare.yaml", name=MODEL.name, namespace=NAMESPACE, python_image=PYTHON_IMAGE, **paths)
    cluster.wait_until_ready(MODEL)


def _install(cluster: Cluster) -> None:
    """Run `trimtab init`, turn on what its comments offer, and apply the result."""
    lower_cpu_request()
    run_in_shell(f"trimtab init {FLEET.name} --namespace={NAMESPACE} --image={TRIMTAB_IMAGE} --no-prometheus")
    run("tail", "-n", "+1", *FLEET.glob("*.yaml"))  # for commands.log
    _edit(POLICY_FILE, _enable_jobs_and_scaling)
    _edit("kustomization.yaml", _add_jobs_component)
    password = f"--from-literal=password={secrets.token_hex(24)}"
    run("kubectl", "-n", NAMESPACE, "create", "secret", "generic", "trimtab-redis", password)
    run("kubectl", "apply", "-k", FLEET)
    publish_service_names(cluster.api)
    cluster.wait_until_ready(CONTROLLER, GATEWAY)


def _edit(file_name: str, change: Callable[[Any], None]) -> None:
    document = yaml.safe_load((FLEET / file_name).read_text())
    change(document)
    (FLEET / file_name).write_text(yaml.safe_dump(document))


def _enable_sleep(policy: Any) -> None:
    policy["spec"]["scaling"] |= {"minReplicas": 0, "idleAfter": "1m"}


def _enable_jobs_and_scaling(policy: Any) -> None:
    target = {"kind": "Deployment", "name": MODEL.name}
    scaling = {"scaleTargetRef": target, "minReplicas": 1, "maxReplicas": MAX_REPLICAS}
    policy["spec"] |= {"mode": "enforce", "jobs": {}, "concurrency": {"perInstance": 1}, "scaling": scaling}


def _add_jobs_component(kustomization: Any) -> None:
    gateway, *_ = kustomization["components"]
    kustomization["components"].append(f"{gateway}-jobs")
