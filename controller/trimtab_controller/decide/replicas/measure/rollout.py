"""Follow the revisions of a workload's pod template. Another revision may have other GPUs, flags or weights."""

from math import isclose
from statistics import fmean

from trimtab_controller.decide.view import ServiceView

RESIZE_TOLERANCE = 0.15
"""A smaller change of the replicas' CPU keeps what was learned. Lower starts again at each small step of a VPA."""


def serving_revision(view: ServiceView) -> str | None:
    """Return the revision of all serving replicas; None if they have several, or it is unknown."""
    revisions = {member.seen.revision for member in view.serving if member.seen}
    return revisions.pop() if len(revisions) == 1 else None


def serving_cpu_cores(view: ServiceView) -> float | None:
    """Return the mean CPU that a serving replica may use; None if they have several revisions, or it is unknown."""
    pods = [member.seen for member in view.serving if member.seen]
    cores = [pod.cpu_cores for pod in pods if pod.cpu_cores]
    return fmean(cores) if len(cores) == len(pods) and len({pod.revision for pod in pods}) == 1 else None


def is_resized(learned_cores: float | None, cores: float | None) -> bool:
    """Return whether the replicas' CPU has clearly changed. A resize in place does that within one revision."""
    return bool(learned_cores and cores and not isclose(learned_cores, cores, rel_tol=RESIZE_TOLERANCE))


def is_rolling_out(view: ServiceView, stalled_after_seconds: float) -> bool:
    """Return whether pods are being replaced by another revision. A rollout that creates no more pods has stalled."""
    pods = [member.seen for member in view.fleet if member.seen and member.seen.revision]
    has_new_pod = any(pod.created_at and view.now - pod.created_at < stalled_after_seconds for pod in pods)
    return has_new_pod and len({pod.revision for pod in pods}) > 1
