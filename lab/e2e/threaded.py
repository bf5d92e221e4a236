"""The threaded suite: a FastAPI model with a `def` handler, whose scrapes wait for a thread behind its backlog."""

import time
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from math import ceil

from lab.e2e.client_latency import STEADY_SECONDS, judge_recovery, missed_requests, recent_requests
from lab.e2e.clients import PredictionLoad, Request, post
from lab.e2e.cluster import Cluster, Deployment
from lab.e2e.commands import report
from lab.e2e.fleet import Fleet, enforce
from lab.e2e.resizing import (
    FIRST_REPLICAS,
    check_scale_down,
    follow_overload,
    judge_base_load,
    judge_scale_up,
    shorten_cooldown,
)
from lab.e2e.timeline import Timeline
from lab.e2e.verdict import OK, ScalingVerdict

NAMESPACE = "threaded"
MODEL = Deployment("threaded-model", FIRST_REPLICAS, NAMESPACE)
CONTROLLER = Deployment("trimtab", 1, NAMESPACE)
PATH = "/predict-threaded"

REPLICA_RPS = 2.5
"""That of `ThreadedModel` in model/app.py."""
SLO_SECONDS = 3.0
BASE_RPS = 3.0
"""Keeps two replicas 60 % busy."""
STEP_RPS = 4 * BASE_RPS
"""Fills the 40 threads of both replicas in about 12 s, which is less than a scrape interval."""
NEEDED_REPLICAS = 6
"""`STEP_RPS` keeps this many 80 % busy."""
MAX_REPLICAS = 4 * NEEDED_REPLICAS
"""Leaves room for an overshoot. The CPU requests of this many pods still fit on two cores."""

SCRAPE_TIMEOUT_SECONDS = 5.0
"""That of the job `every-15s` in config/dependencies.yaml."""
HPA_STABILIZATION_SECONDS = 30
"""By default, the memory target would hold a part of the peak for five minutes after the controller has released it."""
SCALE_UP_TIMEOUT_SECONDS = 720.0


def run_threaded_suite(cluster: Cluster) -> Iterator[ScalingVerdict]:
    """Deploy the model, install the controller beside it, and yield the verdict of each check."""
    report("starting the FastAPI model that serves from a thread pool")
    cluster.deploy_model(MODEL, max_replicas=MAX_REPLICAS, stabilization_seconds=HPA_STABILIZATION_SECONDS)
    yield from ThreadedChecks(cluster).run()


class ThreadedChecks:
    """Checks on the running model. Each continues from the state that the one before it left."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._fleet = Fleet(cluster, CONTROLLER)
        self._timeline = Timeline(cluster, MODEL, CONTROLLER)

    def run(self) -> Iterator[ScalingVerdict]:
        """Yield the verdicts, and skip the scale-down if the fleet has not grown."""
        with PredictionLoad(partial(post, self._cluster.model_url(MODEL, PATH)), BASE_RPS) as load:
            self._install()
            samples = list(self._timeline.follow(load, STEADY_SECONDS))
            yield judge_base_load(samples, recent_requests(load, SLO_SECONDS), self._fleet.plan_warnings(), SLO_SECONDS)
            stepped_at = time.monotonic()
            yield from self._check_step(load)
            stepped_back_at = time.monotonic()
            if self._cluster.requested_replicas(MODEL) > MODEL.replicas:
                load.rps = BASE_RPS
                yield from check_scale_down(self._timeline, load, SLO_SECONDS)
                self._fleet.explain(MODEL, "scale-down")
        # Only now has every request ended, and the fleet may still have grown after the SLO was met.
        yield judge_step_cost(load.sent_between(stepped_at, stepped_back_at), self._timeline.peak_replicas)

    def _install(self) -> None:
        self._fleet.generate(PATH, MODEL)
        self._fleet.remove_gateway()
        self._fleet.edit_policy(MODEL, partial(enforce, slo_seconds=SLO_SECONDS))
        self._fleet.edit_policy(MODEL, shorten_cooldown)
        self._fleet.apply()

    def _check_step(self, load: PredictionLoad) -> Iterator[ScalingVerdict]:
        first_pods = [pod.name for pod in self._cluster.pods.serving(MODEL.name)]
        load.rps = STEP_RPS
        report(f"raising the load fourfold, to {load.rps:g} requests/s")
        started_at = time.monotonic()
        samples = list(follow_overload(self._timeline, load, SLO_SECONDS, SCALE_UP_TIMEOUT_SECONDS))
        sent = load.sent_between(started_at, time.monotonic() - SLO_SECONDS)
        recent = recent_requests(load, SLO_SECONDS)
        self._fleet.explain(MODEL, "scale-up")
        yield judge_scrapes(first_pods, self._find_timed_out_pods(started_at))
        yield judge_scale_up(samples, STEP_RPS, REPLICA_RPS)
        yield judge_recovery(sent, recent, SLO_SECONDS)

    def _find_timed_out_pods(self, since: float) -> set[str]:
        """Return the pods with a scrape that timed out. `up` would also count those that were still starting."""
        window_seconds = ceil(time.monotonic() - since)
        slowest = f'max_over_time(scrape_duration_seconds{{namespace="{NAMESPACE}"}}[{window_seconds}s])'
        return {series["metric"]["pod"] for series in self._cluster.query(f"{slowest} >= {SCRAPE_TIMEOUT_SECONDS:g}")}


def judge_scrapes(first_pods: Collection[str], timed_out_pods: Collection[str]) -> ScalingVerdict:
    """Require that the step made the scrapes of all the first pods time out, which is the case under test."""
    first_count = sum(pod in timed_out_pods for pod in first_pods)
    failure = "" if first_count == FIRST_REPLICAS else "a pod answered every scrape, so a silent fleet was not tested"
    measured = f"on {first_count} of the first {len(first_pods)} pods, and on {len(timed_out_pods)} in all"
    return ScalingVerdict("scrapes time out", measured, failure)


def judge_step_cost(sent: Sequence[Request], peak_replicas: int) -> ScalingVerdict:
    """Report the step's late requests, and require that the fleet stopped growing before the HPA's maximum."""
    late = missed_requests(sent, SLO_SECONDS)
    failed = sum(request.outcome != OK for request in late)
    failure = "the fleet grew until the HPA's maximum stopped it" if peak_replicas >= MAX_REPLICAS else ""
    peak = f"peak {peak_replicas} replicas, {NEEDED_REPLICAS} needed"
    return ScalingVerdict("late and peak", f"{len(late)} of {len(sent)} late ({failed} failed); {peak}", failure)
