"""The blocking suite: a FastAPI model that blocks its event loop, so that requests, scrapes and probes wait unseen."""

import time
from collections.abc import Iterator, Sequence
from functools import partial

from lab.e2e.client_latency import STEADY_SECONDS, judge_recovery, missed_requests, recent_requests
from lab.e2e.clients import PredictionLoad, Request, post
from lab.e2e.cluster import Cluster, Deployment, Probes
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
from lab.e2e.timeline import Sample, Timeline
from lab.e2e.verdict import ScalingVerdict, format_counts

NAMESPACE = "blocking"
MODEL = Deployment("blocking-model", FIRST_REPLICAS, NAMESPACE)
TWIN = Deployment("blocking-twin", FIRST_REPLICAS, NAMESPACE)
"""The same model under the same load, but with Kubernetes' default probe settings."""
CONTROLLER = Deployment("trimtab", 1, NAMESPACE)
PATH = "/predict-blocking"

_DEFAULT_PROBE = {"httpGet": {"path": "/health", "port": "http"}}
_ADVISED_PROBE = {**_DEFAULT_PROBE, "timeoutSeconds": 30, "failureThreshold": 10}
DEFAULT_PROBES: Probes = {"readinessProbe": _DEFAULT_PROBE, "livenessProbe": _DEFAULT_PROBE}
ADVISED_PROBES: Probes = {"readinessProbe": _ADVISED_PROBE, "livenessProbe": _ADVISED_PROBE}
"""What `plan` and docs/troubleshooting.md advise."""
PROBE_WARNING = "#busy-pods-restart-or-turn-unready"

REPLICA_RPS = 2.0
"""That of `predict_blocking` in model/app.py."""
SLO_SECONDS = 3.0
MAX_REPLICAS = 6
"""Twice what the doubled load needs. It bounds the overshoot, and so the time that the scale-down takes."""
BASE_RPS = 2.4
"""Keeps two replicas 60 % busy, so that twice as much overloads them by 20 %."""

SCALE_UP_TIMEOUT_SECONDS = 420.0


def run_blocking_suite(cluster: Cluster) -> Iterator[ScalingVerdict]:
    """Deploy the model and its twin, install the controller beside them, and yield the verdict of each check."""
    report("starting the FastAPI model that blocks its event loop")
    cluster.deploy_model(MODEL, max_replicas=MAX_REPLICAS, probes=ADVISED_PROBES)
    cluster.deploy_model(TWIN, max_replicas=MAX_REPLICAS, probes=DEFAULT_PROBES)
    yield from BlockingChecks(cluster).run()


class BlockingChecks:
    """Checks on the running models. Each continues from the state that the one before it left."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._fleet = Fleet(cluster, CONTROLLER)
        self._timeline = Timeline(cluster, MODEL, CONTROLLER)
        self._twin_timeline = Timeline(cluster, TWIN, CONTROLLER)

    def run(self) -> Iterator[ScalingVerdict]:
        """Yield the verdicts, and skip the scale-down if the fleet has not grown."""
        with self._create_load(MODEL) as load:
            with self._create_load(TWIN) as twin_load:
                self._install()
                yield self._check_base_load(load)
                yield from self._check_doubled_load(load, twin_load)
            if self._cluster.requested_replicas(MODEL) > MODEL.replicas:
                load.rps = BASE_RPS
                yield from check_scale_down(self._timeline, load, SLO_SECONDS)
                self._fleet.explain(MODEL, "scale-down")

    def _create_load(self, model: Deployment) -> PredictionLoad:
        return PredictionLoad(partial(post, self._cluster.model_url(model, PATH)), BASE_RPS)

    def _install(self) -> None:
        self._fleet.generate(PATH, MODEL, TWIN)
        self._fleet.remove_gateway()
        for model in (MODEL, TWIN):
            self._fleet.edit_policy(model, partial(enforce, slo_seconds=SLO_SECONDS))
        self._fleet.edit_policy(MODEL, shorten_cooldown)
        self._fleet.apply()

    def _check_base_load(self, load: PredictionLoad) -> ScalingVerdict:
        samples = list(self._timeline.follow(load, STEADY_SECONDS))
        return judge_base_load(samples, recent_requests(load, SLO_SECONDS), self._fleet.plan_warnings(), SLO_SECONDS)

    def _check_doubled_load(self, load: PredictionLoad, twin_load: PredictionLoad) -> Iterator[ScalingVerdict]:
        load.rps = twin_load.rps = 2 * BASE_RPS
        report(f"doubling the load to {load.rps:g} requests/s")
        started_at = time.monotonic()
        samples = []
        twin_samples = []
        warnings: list[str] = []
        for sample in follow_overload(self._timeline, load, SLO_SECONDS, SCALE_UP_TIMEOUT_SECONDS):
            samples.append(sample)
            twin_samples.append(self._twin_timeline.sample(twin_load))
            if _has_failed_probes(twin_samples[-1]) and not _probe_warnings(warnings, TWIN):
                warnings += self._fleet.plan_warnings()
        recent = recent_requests(load, SLO_SECONDS)
        sent = load.sent_between(started_at, time.monotonic() - SLO_SECONDS)
        twin_sent = twin_load.sent_between(started_at, time.monotonic() - SLO_SECONDS)
        self._fleet.explain(MODEL, "scale-up")
        yield judge_scale_up(samples, load.rps, REPLICA_RPS)
        yield judge_recovery(sent, recent, SLO_SECONDS)
        yield judge_advised_probes(samples, warnings)
        yield judge_default_probes(twin_samples, twin_sent, warnings)


def _has_failed_probes(sample: Sample) -> bool:
    return sample.restarts > 0 or sample.ready < MODEL.replicas


def _probe_warnings(warnings: Sequence[str], model: Deployment) -> list[str]:
    return [text for text in warnings if text.startswith(f"{NAMESPACE}/{model.name}:") and PROBE_WARNING in text]


def _format_pods(samples: Sequence[Sample]) -> str:
    restarts = max(sample.restarts for sample in samples)
    return f"{restarts} restarts, at least {min(sample.ready for sample in samples)} ready"


def judge_advised_probes(samples: Sequence[Sample], warnings: Sequence[str]) -> ScalingVerdict:
    """Require that the advised probes neither restarted a pod nor took one out of service, and got no warning."""
    failure = ""
    if any(map(_has_failed_probes, samples)):
        failure = "a busy pod was restarted or turned unready"
    elif _probe_warnings(warnings, MODEL):
        failure = "plan warned about the probes that it advises"
    return ScalingVerdict("advised probes", _format_pods(samples), failure)


def judge_default_probes(samples: Sequence[Sample], sent: Sequence[Request], warnings: Sequence[str]) -> ScalingVerdict:
    """Require that the default probes failed in the overload, and that `plan` then named better settings."""
    failure = ""
    if not any(map(_has_failed_probes, samples)):
        failure = "the default probes did no harm, so the advice was not tested"
    elif not _probe_warnings(warnings, TWIN):
        failure = "plan did not warn about the probes"
    counts = [TWIN.replicas, *(sample.replicas for sample in samples)]
    summary = f"{_format_pods(samples)}; {format_counts(counts)}, {len(missed_requests(sent, SLO_SECONDS))} missed"
    return ScalingVerdict("default probes", summary, failure)
