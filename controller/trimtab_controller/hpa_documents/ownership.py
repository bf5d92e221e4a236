"""Which fields of an HPA or ScaledObject a policy moves, and which of them another manager has taken."""

from collections.abc import Collection
from dataclasses import replace

from trimtab_common.scaler_kinds import BOUNDS, FIELDS
from trimtab_controller.hpa_documents.parse import INTERACTIVE_MANAGERS, MANAGER, field_managers, with_moved
from trimtab_controller.model.snapshot import HpaView


def restricted_to(view: HpaView, named: Collection[str], *, inherits_minimum: bool = False) -> HpaView:
    """Return the view with the policy's managed fields: those in its `scaling`, or all if Trimtab created the HPA.

    Args:
        inherits_minimum: whether the HPA's own minimum is the policy's floor, so that editing it is no conflict.
    """
    if view.created:
        return with_moved(view, FIELDS)
    if view.has_native_zero and "minReplicas" not in named:  # work needs a replica, whatever the policy names
        return restricted_to(view, {*named, "minReplicas"}, inherits_minimum=True)
    moved = [bound for bound in BOUNDS if bound in named]
    if not view.has_scaling_modifiers and any(target.name in named for target in view.spec.targets):
        moved.append("metrics")
    if inherits_minimum and is_minimum_edited(view):
        others = tuple(field for field in moved if field != "minReplicas")
        return replace(with_moved(view, others), moved=tuple(moved))
    return with_moved(view, tuple(moved))


def is_minimum_edited(view: HpaView) -> bool:
    """Return whether a person has edited or patched minReplicas, and no deployment tool also declares that value."""
    managers = set(field_managers(view, "minReplicas"))
    return bool(managers) and managers.issubset(INTERACTIVE_MANAGERS)


def taken_by(view: HpaView, field: str) -> str | None:
    """Return the manager that set a field in Trimtab's place, or None if the value is Trimtab's own."""
    managers = field_managers(view, field)
    if MANAGER in managers or not view.managed_fields:
        return None
    return managers[0] if managers else "another tool"  # a removed field has no manager
