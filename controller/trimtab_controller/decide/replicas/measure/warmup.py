"""Learn the warm-up time, from a pod's creation until it is ready, and track the replicas that are still starting.

Both timestamps come from Kubernetes, so a controller restart relearns them from the running pods. Only a pod's first
ready time counts, because readiness can flap.
"""

from dataclasses import dataclass, replace
from math import ceil
from statistics import median

from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import PodStartup

DEFAULT_WARM_UP_SECONDS = 180.0
"""A typical time to load a model, used until the real one is known."""
MAX_STARTUP_SAMPLES = 20
"""Only this many of the newest pods count, so that the estimate follows a new image or model."""
MIN_STARTUP_SAMPLES = 3
"""The default applies until this many pod startups were seen."""
STARTUP_QUANTILE = 0.9
"""A high quantile, because a late replica costs more than an early one."""
MAX_STARTUP_SECONDS = 6 * 3600.0
"""A longer time from creation to ready is not a startup, and is ignored."""
OUTLIER_MEDIAN_FACTOR = 3.0
"""A pod that took more than this multiple of the median was probably ready earlier, and then failed a probe."""
MAX_NODE_WAIT_SECONDS = 1800.0
"""A slow start that was watched counts up to this time. A longer one waited for a shortage to end, not for a node."""
STUCK_WARM_UP_FACTOR = 2.0
"""A pod that is not ready after this many warm-up times counts as stuck, and is no longer waited for."""
MAX_CLOCK_SKEW_SECONDS = 30.0
"""A pod created further than this in the future dates from before a clock step, and counts as stuck."""


@dataclass(frozen=True, slots=True)
class PendingReplicas:
    """The replicas that are requested but do not serve yet.

    Args:
        expected: how many are still within their warm-up time.
        stuck: why the others should not be waited for; None if there are none.
    """

    expected: int = 0
    stuck: Reason | None = None


def learn_warm_up(
    view: ServiceView, before: tuple[PodStartup, ...], watched_since: float | None
) -> tuple[tuple[PodStartup, ...], float]:
    """Return the startups with those of this tick, and the warm-up time that all rules plan with."""
    rules = view.policy.spec.scaling
    if rules is None:
        return before, DEFAULT_WARM_UP_SECONDS
    startups = record_pod_startups(view, before, watched_since)
    return startups, warm_up_seconds(rules.warmUp, startups)


def warm_up_seconds(configured_seconds: float | None, pods: tuple[PodStartup, ...]) -> float:
    """Return the configured warm-up time, or else the 90th percentile of recent pod startups, or else the default."""
    if configured_seconds is not None:
        return configured_seconds
    median_seconds = median(pod.seconds for pod in pods) if pods else 0.0
    times = sorted(pod.seconds for pod in pods if not _is_outlier(pod, median_seconds))
    return (
        times[ceil(STARTUP_QUANTILE * len(times)) - 1] if len(times) >= MIN_STARTUP_SAMPLES else DEFAULT_WARM_UP_SECONDS
    )


def without_pending(pods: tuple[PodStartup, ...]) -> tuple[PodStartup, ...]:
    """Return the startups as they would have been with a free node."""
    return tuple(replace(pod, seconds=max(pod.seconds - pod.pending_seconds, 1.0), pending_seconds=0.0) for pod in pods)


def _is_outlier(pod: PodStartup, median_seconds: float) -> bool:
    """Return whether a pod's time says nothing about the next pod's. Waiting for a new node does."""
    is_confirmed = pod.was_watched and pod.seconds <= MAX_NODE_WAIT_SECONDS
    return pod.seconds > OUTLIER_MEDIAN_FACTOR * median_seconds and not is_confirmed


def record_pod_startups(
    view: ServiceView, before: tuple[PodStartup, ...], watched_since: float | None = None
) -> tuple[PodStartup, ...]:
    """Add newly ready pods to the startup samples, and return the newest samples, oldest first.

    Args:
        watched_since: when the controller first saw the workload.
    """
    by_uid = {pod.uid: pod for pod in before}
    for member in view.serving:
        instance = member.seen
        if (
            instance is None
            or not instance.uid
            or instance.uid in by_uid
            or instance.created_at is None
            or instance.ready_at is None
        ):
            continue
        seconds = instance.ready_at - instance.created_at
        if 0.0 <= seconds <= MAX_STARTUP_SECONDS:  # timestamps have whole seconds, so 0 is valid
            was_watched = view.watched and watched_since is not None and watched_since <= instance.created_at
            pending_seconds = max(instance.scheduled_at - instance.created_at, 0.0) if instance.scheduled_at else 0.0
            by_uid[instance.uid] = PodStartup(
                instance.uid, instance.created_at, max(seconds, 1.0), was_watched, pending_seconds
            )
    return tuple(sorted(by_uid.values(), key=lambda pod: (pod.created_at, pod.uid))[-MAX_STARTUP_SAMPLES:])


def replicas_without_pod(view: ServiceView) -> int:
    """Return how many requested replicas the workload's controller has not created a pod for."""
    return 0 if view.scale is None else max(view.scale.spec_replicas - view.scale.status_replicas, 0)


def pending_replicas(view: ServiceView, warm_up: float, pods_missing_since: float | None = None) -> PendingReplicas:
    """Return how many requested replicas are still starting, and which are stuck; none if the counts are unknown."""
    if view.ready is None or view.scale is None:
        return PendingReplicas()
    not_serving = max(view.scale.spec_replicas, view.scale.status_replicas, view.ready) - view.ready
    seen = [m.seen for m in view.fleet if m.seen is not None]
    ages = {
        i.name: view.now - i.created_at
        for i in seen
        if i.ready is False and not i.terminating and i.created_at is not None
    }
    deadline_seconds = STUCK_WARM_UP_FACTOR * warm_up
    stuck = [name for name, age in ages.items() if not -MAX_CLOCK_SKEW_SECONDS <= age <= deadline_seconds]
    is_creation_overdue = pods_missing_since is not None and view.now - pods_missing_since > deadline_seconds
    not_created = replicas_without_pod(view) if is_creation_overdue else 0
    namespace = view.policy.metadata.namespace
    why = None
    if stuck:
        why = Code.PodsStuck(pods=len(stuck), seconds=deadline_seconds, pod=stuck[0], namespace=namespace)
    if not_created:
        failure = view.scale.creation_failure
        cause = f": {failure}" if failure else ", as when a ResourceQuota is full"
        no_pods = Code.PodsNotCreated(replicas=not_created, seconds=deadline_seconds, cause=cause, namespace=namespace)
        why = no_pods.and_(why)
    return PendingReplicas(max(not_serving - len(stuck) - not_created, 0), why)
