"""Find the discovered services whose replicas an operator sets, so that `init` proposes no autoscaling for them."""

from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.kubernetes.api_types import Scale, parse_object
from trimtab_common.kubernetes.client import KubeApi, resource_path
from trimtab_controller.commands.init.discovery import DiscoveredService
from trimtab_controller.hpa_documents import replica_conflict
from trimtab_controller.observe.kubernetes.tick_reader import PLURALS


def check_replicas(
    kube: KubeApi, service: DiscoveredService, deadline: Deadline, problems: list[str]
) -> DiscoveredService:
    """Return the service with its replica count and any conflict over it; add conflicts and warnings to `problems`."""
    scaler = service.scaler
    if service.workload is None or service.workload[0] not in PLURALS or (scaler and scaler.owner):
        return service
    kind, name = service.workload
    path = resource_path("apps/v1", PLURALS[kind], service.namespace, name)
    try:
        control = replica_conflict.parse_control(kube.get(path, deadline=deadline))
        replicas = parse_object(Scale, kube.get(f"{path}/scale", deadline=deadline)).spec.replicas
    except DependencyError:  # the controller still detects a conflict, from the HPA's status
        return service
    hpa = None if scaler is None else scaler.view
    conflict = replica_conflict.conflict(control, hpa, replicas, f"{kind} {name}")
    if reason := conflict or replica_conflict.suspicion(control, hpa, replicas, f"{kind} {name}"):
        problems.append(f"{service.namespace}/{service.name}: {reason}")
    return service._replace(replicas=replicas, replicas_conflict="" if conflict is None else str(conflict))
