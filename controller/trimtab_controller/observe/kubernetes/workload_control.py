"""Read who controls a workload. The scale subresource does not show it, so this needs `get` on the workload itself."""

from datetime import datetime

from trimtab._clock import Clock
from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.kubernetes.client import KubeApi
from trimtab_controller.hpa_documents.replica_conflict import RESET_WINDOW_SECONDS, is_overridden, parse_control
from trimtab_controller.model.snapshot import HpaView, WorkloadControl


def is_control_needed(hpa: HpaView | None, replicas: int, clock: Clock) -> bool:
    """Return whether a conflict is possible: the autoscaler is still to be created, was overridden, or just scaled."""
    if hpa is None:
        return True
    if hpa.foreign_owner is not None:
        return False
    if is_overridden(hpa, replicas):
        return True
    try:
        scaled_at = datetime.fromisoformat(hpa.last_scaled).timestamp()
    except ValueError:  # it has never scaled
        return False
    return clock.time() - scaled_at <= RESET_WINDOW_SECONDS


def read_control(kube: KubeApi, path: str, deadline: Deadline) -> WorkloadControl:
    """Return the controllers of the workload at an API path; none if it cannot be read.

    A failure is no problem to report, because the HPA's own status also reveals a conflict, only later.
    """
    if deadline.expired():
        return WorkloadControl()
    try:
        return parse_control(kube.get(path, deadline=deadline))
    except DependencyError:
        return WorkloadControl()
