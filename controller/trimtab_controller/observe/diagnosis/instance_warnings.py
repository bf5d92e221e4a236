"""Warnings and notices about instances and pods that get no requests, or whose signals have the wrong unit."""

from collections.abc import Collection, Iterable, Iterator

from trimtab_common.endpoints import (
    SERVICE_LABEL,
    service_name,
    strip_port,
)
from trimtab_common.kubernetes.pods import Pod
from trimtab_common.policy.instance_labels import is_keyed_by_pod
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.model.snapshot import (
    Instance,
    Unknown,
    known,
)
from trimtab_controller.observe.kubernetes.reader import publishes
from trimtab_controller.observe.kubernetes.roster import Roster, pod_identity
from trimtab_controller.observe.kubernetes.view import KubeView
from trimtab_controller.observe.prometheus.promql import SignalQuery
from trimtab_controller.observe.prometheus.series_matching import (
    DEFAULT_SCRAPE_INTERVAL_SECONDS,
    IGNORED_IN_WRONG_UNIT,
    MAX_RATIOS,
    PolicyMetrics,
    has_wrong_unit,
)

UNIT_REMEDIES = {
    Signal.MEMORY: "Divide the bytes in use by the server's memory limit",
    Signal.CPU: "Divide the CPU usage by the server's CPU limit",
    Signal.UTILISATION: "Divide a percentage by 100",
    Signal.ERRORS: "Divide the rate of failed requests by that of all requests",
}


def warn_wrong_units(
    signal_queries: Iterable[SignalQuery], metrics: PolicyMetrics, instances: Collection[Instance]
) -> Iterator[str]:
    """Yield a warning for each query that should return a ratio and does not. Its text is the same at each tick."""
    for signal_query in signal_queries:
        signal = signal_query.measurement
        if not isinstance(signal, Signal) or signal not in MAX_RATIOS:
            continue
        values = metrics.values.get(signal, {})
        if any(has_wrong_unit(signal_query, values.get(instance.name)) for instance in instances):
            effect = ", which are ignored" if signal in IGNORED_IN_WRONG_UNIT else ""
            yield (
                f"signals.{signal} returns values above {MAX_RATIOS[signal]:,g}{effect}; "
                f"expected a ratio, such as 0.8 for 80%. {UNIT_REMEDIES[signal]}"
            )


def warn_down_servers(instances: Collection[Instance]) -> str | None:
    """Return a warning about the instances that are down, or None."""
    down = [instance.name for instance in instances if instance.down]
    if not down:
        return None
    return (
        f"{len(down)} of {len(instances)} servers are down and get no requests, such as {down[0]}: `up` is 0. "
        "See why under Status > Targets in Prometheus"
    )


def warn_disallowed_addresses(
    policy: LoadPolicy, metrics: PolicyMetrics, instances: Iterable[Instance], excluded: Iterable[Pod] = ()
) -> str | None:
    """Return a warning about instances that were dropped because their address is not allowed, or None."""
    missing = metrics.names() - {instance.name for instance in instances}
    no_servers = {pod_identity(policy, pod) for pod in excluded}
    dropped = sorted(name for name in missing if strip_port(name) not in no_servers)
    if not dropped or (is_keyed_by_pod(policy) and not policy.spec.instances.allow):  # the rest are deleted pods
        return None
    where = "in instances.allow" if policy.spec.instances.allow else "a pod's; list other addresses in instances.allow"
    return f"{len(dropped)} instances left out, such as {dropped[0]}: their address is not {where}"


def warn_multiple_addresses(policy: LoadPolicy, metrics: PolicyMetrics) -> str | None:
    """Return a warning about instances that are scraped at several addresses but routed to only one, or None."""
    name, addresses = next(iter(metrics.addresses.items()), ("", ()))
    if not addresses:
        return None
    return (
        f"{len(metrics.addresses)} instances are scraped at several addresses, "
        f"such as {name} at {' and '.join(addresses[:2])}: "
        f"requests go to {addresses[0]} only. If these are separate servers, "
        "set instances.key to a label that distinguishes them, "
        f"such as instance, not {policy.spec.instances.key}"
    )


def warn_unrouted_pods(policy: LoadPolicy, metrics: PolicyMetrics, kube: KubeView, at: float) -> str | None:
    """Return a warning about pods that match the selector but get no traffic, being of another workload, or None."""
    scaling = policy.spec.scaling
    own_pods = known(kube.pods) if kube.selected and not policy.spec.shares_series else None
    if scaling is None or own_pods is None or not publishes(policy) or SERVICE_LABEL in policy.spec.instances.selector:
        return None
    own = {pod_identity(policy, pod) for pod in own_pods}
    # Ignore deleted pods, whose series linger for a scrape interval or, in some stores, for minutes.
    since = at - metrics.store_lag_seconds - 1.5 * (metrics.scrape_seconds or DEFAULT_SCRAPE_INTERVAL_SECONDS)
    others = {
        name for name in metrics.names() if strip_port(name) not in own and (metrics.newest(name) or 0.0) >= since
    }
    if not others:
        return None
    return (
        f"{len(others)} pods that instances.selector finds get no requests, such as {min(others)}: they are not of "
        f"{scaling.scaleTargetRef.kind} {scaling.scaleTargetRef.name}. If they serve the same model, "
        "as a canary does, select by the label "
        "`service`; else narrow the selector"
    )


def describe_unread_services(policy: LoadPolicy, view: KubeView) -> str | None:
    """Return a notice if the Services of the policy's namespace could not be listed, or None."""
    if not isinstance(view.service_selector, Unknown):
        return None
    return (
        f"cannot list the Services in {policy.metadata.namespace}, so a new workload or a changed selector is noticed "
        f"only through Prometheus: {view.service_selector.reason}"
    )


def describe_unscraped_pods(policy: LoadPolicy, roster: Roster) -> str | None:
    """Return a notice about ready pods that get no requests because they have never been scraped, or None."""
    targets = roster.evidence.targets
    pods = [pod for pod in roster.never_scraped() if roster.follows_service or pod_identity(policy, pod) in targets]
    if not pods:
        return None
    return (
        f"{policy.key}: {len(pods)} ready pods get no requests, such as {pods[0].name}: Prometheus has never scraped "
        "them. That is right for the workers of a multi-node replica; otherwise see Status > Targets in Prometheus"
    )


def describe_unselected_pods(policy: LoadPolicy, view: KubeView, roster: Roster) -> str | None:
    """Return a notice about pods of the scaled workload that the policy's Service does not select, or None."""
    own = known(view.pods) if view.selected and roster.follows_service else None
    pods = [pod for pod in own or () if pod.is_serving and not roster.may_include(pod)]
    if not pods:
        return None
    return (
        f"{policy.key}: {len(pods)} pods of the scaled workload get no requests, such as {pods[0].name}: Service "
        f"{service_name(policy)} does not select them. If it has moved to another workload, update scaleTargetRef"
    )
