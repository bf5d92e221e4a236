"""The workers suite: a queue whose workers run in the model's pods, so that its limit is never reached."""

import time
from collections.abc import Iterator, Sequence
from functools import partial
from string import Template

import yaml

from lab.e2e.client_latency import STEADY_SECONDS, judge_recovery, recent_requests
from lab.e2e.clients import PredictionLoad
from lab.e2e.cluster import REDIS, Cluster, Deployment
from lab.e2e.commands import report, run
from lab.e2e.fleet import Fleet, enforce, replace_once
from lab.e2e.images import TRIMTAB_IMAGE
from lab.e2e.paths import CONFIG, PACKAGE, SOURCE
from lab.e2e.resizing import FIRST_REPLICAS, check_scale_down, follow_overload, judge_scale_up, shorten_cooldown
from lab.e2e.timeline import Timeline
from lab.e2e.verdict import OK, ScalingVerdict, judge_steadiness
from trimtab import RequestQueue, TrimtabError
from trimtab.queue import Inspection

NAMESPACE = "workers"
MODEL = Deployment("queue-model", FIRST_REPLICAS, NAMESPACE)
CONTROLLER = Deployment("trimtab", 1, NAMESPACE)
POLICY = f"{NAMESPACE}/{MODEL.name}"
PATH = "/predict-gpu"

REPLICA_RPS = 1.25
"""That of `GpuModel` in model/app.py, with one worker thread."""
SLO_SECONDS = 5.0
BASE_RPS = 1.0
PEAK_RPS = 4.0
"""Needs four replicas, which the controller's first tentative step does not reach."""
MAX_REPLICAS = 8
SCALE_UP_TIMEOUT_SECONDS = 600.0
RESULT_TIMEOUT_SECONDS = 300.0
"""Long enough for a request to wait out the backlog before the scale-up."""


def run_workers_suite(cluster: Cluster) -> Iterator[ScalingVerdict]:
    """Deploy the model with a worker in each pod, install the controller, and yield the verdict of each check."""
    report("starting the FastAPI model with a queue worker in each pod")
    cluster.deploy_model(MODEL, max_replicas=MAX_REPLICAS)
    _add_workers(cluster)
    with RequestQueue(POLICY, redis=f"redis://{cluster.service_ip(REDIS.name)}:6379/0") as queue:
        yield from WorkersChecks(cluster, queue).run()


def _add_workers(cluster: Cluster) -> None:
    patch = Template((CONFIG / "worker.yaml").read_text()).substitute(
        image=TRIMTAB_IMAGE,
        app=PACKAGE / "model",
        policy=POLICY,
        redis_url=f"redis://{REDIS.name}.{REDIS.namespace}:6379/0",
        path=PATH,
    )
    old_pods = cluster.pods.of(MODEL.name)
    run("kubectl", "patch", f"--namespace={NAMESPACE}", f"deployment/{MODEL.name}", "--type=json", f"--patch={patch}")
    cluster.wait_until_replaced(MODEL, old_pods)


class WorkersChecks:
    """Checks on the running model. Each continues from the state that the one before it left."""

    def __init__(self, cluster: Cluster, queue: RequestQueue) -> None:
        self._cluster = cluster
        self._queue = queue
        self._fleet = Fleet(cluster, CONTROLLER)
        self._timeline = Timeline(cluster, MODEL, CONTROLLER)

    def run(self) -> Iterator[ScalingVerdict]:
        """Yield the verdicts, and skip the scale-down if the fleet has not grown."""
        with PredictionLoad(self._enqueue_and_wait, BASE_RPS) as load:
            self._install()
            counts = [sample.replicas for sample in self._timeline.follow(load, STEADY_SECONDS)]
            yield judge_steadiness("spare capacity", [MODEL.replicas, *counts])
            yield from self._check_peak(load)
            if self._cluster.requested_replicas(MODEL) > MODEL.replicas:
                load.rps = BASE_RPS
                yield from check_scale_down(self._timeline, load, SLO_SECONDS)
                self._fleet.explain(MODEL, "scale-down")

    def _enqueue_and_wait(self) -> str:
        """Send one request through the queue. Return `OK` or the name of the failure."""
        try:
            self._queue.wait(self._queue.enqueue(b"input"), RESULT_TIMEOUT_SECONDS)
        except TrimtabError as error:
            return type(error).__name__
        return OK

    def _install(self) -> None:
        self._fleet.generate(PATH, MODEL)
        self._fleet.remove_gateway()
        self._fleet.edit_policy(MODEL, partial(enforce, slo_seconds=SLO_SECONDS))
        self._fleet.edit_policy(
            MODEL, partial(copy_concurrency, example=(SOURCE / "policies/fastapi.yaml").read_text())
        )
        self._fleet.edit_policy(MODEL, shorten_cooldown)
        self._fleet.apply()

    def _check_peak(self, load: PredictionLoad) -> Iterator[ScalingVerdict]:
        load.rps = PEAK_RPS
        report(f"raising the load to {load.rps:g} requests/s")
        started_at = time.monotonic()
        samples = []
        inspections = []
        for sample in follow_overload(self._timeline, load, SLO_SECONDS, SCALE_UP_TIMEOUT_SECONDS):
            samples.append(sample)
            inspections.append(self._queue.inspect())
        sent = load.sent_between(started_at, time.monotonic() - SLO_SECONDS)
        recent = recent_requests(load, SLO_SECONDS)
        self._fleet.explain(MODEL, "scale-up")
        yield judge_backlog(inspections)
        yield judge_scale_up(samples, PEAK_RPS, REPLICA_RPS)
        yield judge_recovery(sent, recent, SLO_SECONDS)


def copy_concurrency(policy: str, example: str) -> str:
    """Give a policy from `init` the `concurrency` section of an example policy."""
    section = yaml.safe_dump(yaml.safe_load(example)["spec"]["concurrency"], default_flow_style=True).strip()
    return replace_once(policy, r"^  # concurrency: .*$", f"  concurrency: {section}")


def judge_backlog(inspections: Sequence[Inspection]) -> ScalingVerdict:
    """Require that requests waited although the workers never reached the limit, which is the case under test."""
    longest = max(inspections, key=lambda each: each.waiting)
    failure = ""
    if longest.oldest_seconds <= SLO_SECONDS:
        failure = "the load built no backlog"
    elif any(each.in_flight >= each.limit for each in inspections):
        failure = "the workers reached the limit, so a backlog below it was not tested"
    measured = f"up to {longest.waiting} waiting, with {longest.in_flight} running and a limit of {longest.limit}"
    return ScalingVerdict("backlog below the limit", measured, failure)
