"""Follow the revisions of a workload's pod template. Another revision may have other GPUs, flags or weights."""

from __future__ import annotations

from trimtab_controller.decide.view import ServiceView


def serving_revision(view: ServiceView) -> str | None:
    """Return the revision of all serving replicas; None if they have several, or it is unknown."""
    revisions = {member.seen.revision for member in view.serving if member.seen}
    return revisions.pop() if len(revisions) == 1 else None


def is_rolling_out(view: ServiceView, stalled_after_seconds: float) -> bool:
    """Return whether pods are being replaced by another revision. A rollout that creates no more pods has stalled."""
    pods = [member.seen for member in view.fleet if member.seen and member.seen.revision]
    has_new_pod = any(pod.created_at and view.now - pod.created_at < stalled_after_seconds for pod in pods)
    return has_new_pod and len({pod.revision for pod in pods}) > 1
