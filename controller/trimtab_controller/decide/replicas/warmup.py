"""How long a new pod takes to serve, from its creation to ready: learned from the newest pods, unless the policy gives it.

Both instants are Kubernetes', so a restart of the controller forgets nothing that still runs. The first `ready_at` of a pod counts, as its
readiness may come and go.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil
from statistics import median

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import PodStartup

DEFAULT_SECONDS = 180.0
"""Until enough pods were seen."""
ENOUGH, KEPT = 3, 20
"""So many pods are enough, and so many of the newest count."""
QUANTILE = 0.9
LONGEST_SECONDS = 6 * 3600.0
FAR = 3.0
"""One that took more than so many medians was ready before: its probe failed and passed anew."""
STUCK = 2.0
"""A pod older than so many warm-ups is not coming any more, as far as can be told."""
SKEW_SECONDS = 30.0
"""A pod that is younger than this below zero is from before a clock went back."""


@dataclass(frozen=True, slots=True)
class Coming:
    """Replicas that are asked for and do not serve yet.

    Args:
        expected: those still within their time.
        stuck: why the others should not be waited for; None when there are none.
    """

    expected: int = 0
    stuck: Reason | None = None


def warm_up_seconds(given: float | None, pods: tuple[PodStartup, ...]) -> float:
    """The policy's time, else the 90 % quantile of the pods seen, else the default."""
    if given is not None:
        return given
    usual = median(pod.seconds for pod in pods) if pods else 0.0
    times = sorted(pod.seconds for pod in pods if pod.seconds <= FAR * usual)
    return times[ceil(QUANTILE * len(times)) - 1] if len(times) >= ENOUGH else DEFAULT_SECONDS


def learn(view: ServiceView, before: tuple[PodStartup, ...]) -> tuple[PodStartup, ...]:
    """The newest pods that came, oldest first."""
    found = {pod.uid: pod for pod in before}
    for m in view.serving:
        i = m.seen
        if i is None or not i.uid or i.uid in found or i.created_at is None or i.ready_at is None:
            continue
        seconds = i.ready_at - i.created_at
        if 0.0 <= seconds <= LONGEST_SECONDS:  # both are whole seconds, so a quick pod seems to take none
            found[i.uid] = PodStartup(i.uid, i.created_at, max(seconds, 1.0))
    return tuple(sorted(found.values(), key=lambda pod: (pod.created_at, pod.uid))[-KEPT:])


def replicas_without_pod(view: ServiceView) -> int:
    """Return how many requested replicas the workload's controller has not created a pod for."""
    return 0 if view.scale is None else max(view.scale.spec_replicas - view.scale.status_replicas, 0)


def coming(view: ServiceView, warm_up: float, pods_missing_since: float | None = None) -> Coming:
    """The replicas on their way; none when it is not known how many serve or are asked for."""
    if view.ready is None or view.scale is None:
        return Coming()
    missing = max(view.scale.spec_replicas, view.scale.status_replicas, view.ready) - view.ready
    seen = [m.seen for m in view.fleet if m.seen is not None]
    ages = {
        i.name: view.now - i.created_at
        for i in seen
        if i.ready is False and not i.terminating and i.created_at is not None
    }
    patience_seconds = STUCK * warm_up
    stuck = [name for name, age in ages.items() if not -SKEW_SECONDS <= age <= patience_seconds]
    is_creation_overdue = pods_missing_since is not None and view.now - pods_missing_since > patience_seconds
    not_created = replicas_without_pod(view) if is_creation_overdue else 0
    namespace = view.policy.metadata.namespace
    why = None
    if stuck:
        why = Code.PodsStuck(pods=len(stuck), seconds=patience_seconds, pod=stuck[0], namespace=namespace)
    if not_created:
        failure = view.scale.creation_failure
        cause = f": {failure}" if failure else ", as when a ResourceQuota is full"
        no_pods = Code.PodsNotCreated(replicas=not_created, seconds=patience_seconds, cause=cause, namespace=namespace)
        why = no_pods.and_(why)
    return Coming(max(missing - len(stuck) - not_created, 0), why)
