"""Detect an operator or deployment tool that sets a workload's replicas against its autoscaler. Pure.

An owner alone proves nothing: many leave the replicas to an autoscaler, and whoever creates a workload owns their
default. The evidence is a declared count, a count that overrides the HPA's, or an HPA that keeps repeating itself.
"""

from dataclasses import dataclass

from trimtab._project import DOCS
from trimtab_common.kubernetes.api_types import Raw, Workload, parse_object
from trimtab_controller.hpa_documents.parse import is_run_by_hand
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import HpaView, WorkloadControl

RESETS_TO_REPORT = 3
"""Resets in a row that count as a conflict. Fewer would report ordinary deployments, and more would report later."""
RESET_WINDOW_SECONDS = 660.0
"""The longest time between two resets in a row. It covers Flux's usual interval, and delays the end of the hold."""


@dataclass(frozen=True, slots=True)
class Resets:
    """The HPA's last scaling as last seen, and how often in a row it had to repeat one, most recently at `at`."""

    last_scaled: str = ""
    desired_replicas: int = 0
    count: int = 0
    at: int = 0

    def encode(self) -> str:
        """Return the record as one word."""
        return f"{self.last_scaled},{self.desired_replicas},{self.count},{self.at}"

    @classmethod
    def decode(cls, word: str) -> Resets:
        """Parse the result of `encode`; return an empty record for anything else."""
        try:
            last_scaled, desired, count, at = word.split(",")
            return cls(last_scaled, int(desired), int(count), int(at))
        except ValueError:
            return cls()


def count_resets(before: Resets, hpa: HpaView, now: float) -> Resets:
    """Update the record. An HPA that scales to the same count again was overridden in between."""
    desired = hpa.desired_replicas or 0
    count = before.count if now - before.at <= RESET_WINDOW_SECONDS else 0
    has_scaled = before.last_scaled not in {"", hpa.last_scaled}
    if has_scaled and desired == before.desired_replicas:
        return Resets(hpa.last_scaled, desired, min(count + 1, RESETS_TO_REPORT), int(now))
    if hpa.created and hpa.metrics_failure and before.last_scaled == hpa.last_scaled:
        # Trimtab lowers these replicas itself, so returning to an earlier minimum repeats nothing.
        desired = min(before.desired_replicas, hpa.spec.min_replicas)
    return Resets(hpa.last_scaled, desired, count, before.at)


def parse_control(raw: Raw) -> WorkloadControl:
    """Return who owns a raw workload, and which program holds its replica count.

    Raises:
        Rejected: it is not as the API describes it.
    """
    metadata = parse_object(Workload, raw).metadata
    owner = next((f"{ref.kind} {ref.name}" for ref in metadata.ownerReferences or () if ref.controller), "")
    holders = [
        entry for entry in metadata.managedFields or () if "f:replicas" in ((entry.fieldsV1 or {}).get("f:spec") or {})
    ]
    programs = [entry for entry in holders if not is_run_by_hand(entry.manager)]
    # Autoscalers write through the scale subresource. A program that shares the field with one agrees with it.
    if not programs or any(entry.subresource == "scale" for entry in holders):
        return WorkloadControl(owner)
    program = max(programs, key=lambda entry: entry.operation == "Apply")
    return WorkloadControl(owner, program.manager, applies=program.operation == "Apply")


def is_overridden(hpa: HpaView | None, replicas: int) -> bool:
    """Return whether a running workload has another replica count than its autoscaler last chose."""
    return hpa is not None and replicas > 0 and hpa.desired_replicas not in {None, 0, replicas}


def conflict(control: WorkloadControl, hpa: HpaView | None, replicas: int, target: str) -> Reason | None:
    """Return why the workload's owner would undo a new autoscaler, or has undone `hpa`; None without such evidence.

    Args:
        target: the workload's kind and name.
    """
    if not (control.owner and control.manager):
        return None
    if hpa is None and control.applies:
        return describe(Code.ReplicasDeclared, control, target)
    return describe(Code.ReplicasReset, control, target) if is_overridden(hpa, replicas) else None


def suspicion(control: WorkloadControl, hpa: HpaView | None, replicas: int, target: str) -> Reason | None:
    """Return a warning if a program holds the replica count, but is not known to keep resetting it."""
    is_suspect = bool(control.owner or control.applies) if hpa is None else is_overridden(hpa, replicas)
    return describe(Code.MayResetReplicas, control, target) if control.manager and is_suspect else None


def describe(code: Code, control: WorkloadControl, target: str) -> Reason:
    """Create a reason that names who sets the replicas of the workload `target`, and the next step."""
    controller = control.manager or "another controller"
    advice = (
        f"stop its operator or deployment tool from setting them as in {DOCS}/gitops.md#stop-setting-replicas, "
        "because just deleting the field can leave one pod"
    )
    if control.owner:
        controller = f"the operator of {control.owner}" + (f" ({control.manager})" if control.manager else "")
        advice = (
            f"configure {control.owner} to leave the replicas alone, "
            "or name it in scaling.scaleTargetRef if it has a scale subresource"
        )
    elif not control.manager:
        advice += " (kubectl get -o yaml --show-managed-fields on the workload shows who wrote them last)"
    # Removing `scaling` first would restore the autoscaler's original minimum.
    advice += (
        "; otherwise set enough replicas there, delete any autoscaler, and then remove scaling from the policy "
        f"({DOCS}/hpa.md#operators)"
    )
    return code(controller=controller, target=target, advice=advice)
