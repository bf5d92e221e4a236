"""`trimtab init --scaled-object`: generation of KEDA ScaledObjects that scale on in-flight requests."""

from collections.abc import Iterable

from trimtab._project import DOCS
from trimtab_common.policy.scaling import DEFAULT_API_VERSIONS
from trimtab_common.scaler_kinds import SCALED_OBJECT
from trimtab_controller.commands.init import templates
from trimtab_controller.commands.init.choice_flags import ReplicaBounds
from trimtab_controller.commands.init.discovery import DiscoveredService
from trimtab_controller.commands.init.naming import file_name
from trimtab_controller.hpa_documents.triggers import movable_target
from trimtab_controller.observe.kubernetes.cluster_inventory import AutoscalerInfo
from trimtab_controller.observe.prometheus.promql import matchers

FOLDER = "scaled-objects"
"""The subfolder for ScaledObjects, where the policy loader does not read them."""
INITIAL_TARGET_REQUESTS = 16
"""The initial target of in-flight requests per replica."""
TARGET_REQUESTS_RANGE = "[4, 256]"
"""The range within which Trimtab may tune that target."""


def render_files(fleet: Iterable[DiscoveredService], prometheus: str, problems: list[str]) -> dict[str, str]:
    """Render a ScaledObject and a matching policy for each eligible service; return their contents by path.

    Args:
        prometheus: Prometheus' URL inside the cluster.
        problems: receives the reason for each service that is skipped.
    """
    texts = {}
    for service in fleet:
        name = file_name(service)
        if why := _skip_reason(service):
            problems.append(f"{service.namespace}/{service.name}: no ScaledObject is written: {why}")
            continue
        workload = (service.workload or ("", ""))[1]
        autoscaler = AutoscalerInfo(SCALED_OBJECT, workload, *_choose_bounds(service))
        with_autoscaler = service._replace(scalers=(autoscaler,))
        texts[f"{FOLDER}/{name}"] = _render_scaled_object(service, prometheus)
        texts[name] = (
            f"{templates.render_policy(with_autoscaler)}    requests: "
            f"{{between: {TARGET_REQUESTS_RANGE}}}  # range for the target of in-flight requests per replica\n"
        )
    return texts


def _choose_bounds(service: DiscoveredService) -> ReplicaBounds:
    """Return the bounds that the user chose, or else those that start at the running replicas."""
    replicas = service.instances
    return service.choices.replicas or ReplicaBounds(replicas, templates.MAX_REPLICAS_FACTOR * replicas)


def _skip_reason(service: DiscoveredService) -> str:
    """Return why no ScaledObject can be written for a service; empty if one can."""
    if service.scalers:
        return " and ".join(f"{one.scaler.word} {one.name}" for one in service.scalers) + " scales it"
    if not service.has_metrics:
        return "it has no metrics for KEDA to read"
    if service.replicas_conflict:
        return "an operator sets its replicas"
    if service.workload is None or service.workload[0] not in DEFAULT_API_VERSIONS:
        return "no scalable workload was found for it in Kubernetes"
    return (
        ""
        if _running_requests_metric(service)
        else f"{service.target.preset.name} has no metric that counts running requests"
    )


def _render_scaled_object(service: DiscoveredService, prometheus: str) -> str:
    """Render the YAML of a service's ScaledObject, with a Prometheus trigger on running requests."""
    kind, name = service.workload or ("", "")
    bounds = _choose_bounds(service)
    return f"""\
# Written by `trimtab init --scaled-object`, for KEDA: look at the numbers, then kubectl apply -f this file.
# Applying it again resets what Trimtab has moved. To deploy it regularly, see {DOCS}/gitops.md#scaledobject.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata: {{name: {templates.scalar(name)}, namespace: {templates.scalar(service.namespace)}}}
spec:
  scaleTargetRef: {{apiVersion: {DEFAULT_API_VERSIONS[kind]}, kind: {kind}, name: {templates.scalar(name)}}}
  minReplicaCount: {bounds.low}  # Trimtab raises it when load needs it
  maxReplicaCount: {bounds.high}  # set as many as you have GPUs for
  triggers:
    - type: prometheus
      metadata:
        serverAddress: {prometheus}  # as KEDA reaches it
        query: {templates.quote(_trigger_query(service))}
        threshold: "{INITIAL_TARGET_REQUESTS}"  # in-flight requests per replica; tuned in `mode: enforce`
        ignoreNullValues: "false"  # without series KEDA keeps the replicas; by default it would read 0
"""


def _running_requests_metric(service: DiscoveredService) -> str:
    """Return the metric of the service's preset that counts running requests; empty if there is none."""
    return next((metric for metric in service.target.preset.requires if _counts_running_requests(metric)), "")


def _counts_running_requests(metric: str) -> bool:
    """Return whether a metric is recognized as a count of running requests, whose target Trimtab can tune."""
    trigger = {"type": "prometheus", "metadata": {"query": f"sum({metric})", "threshold": "1"}}
    return movable_target(trigger) is not None


def _trigger_query(service: DiscoveredService) -> str:
    """Build the PromQL that sums a service's running requests."""
    selector = templates.escape_substitutions(matchers([service.target.selector]))
    return f"sum({_running_requests_metric(service)}{{{selector}}})"
