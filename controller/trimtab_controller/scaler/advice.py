"""Commands and advice that Trimtab prints about an HPA or ScaledObject."""

from __future__ import annotations

from trimtab_common.scaler_kinds import ScalerKind
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.scaler.parse import MANAGER, USER_MANAGER

CLIENT_SIDE_APPLIERS = ("kubectl-client-side-apply", "helm")
"""Managers that apply a manifest again with each deployment, although they appear as plain updates."""


def annotate_command(scaler: ScalerKind, name: str, namespace: str, annotation: str) -> str:
    """Return the kubectl command that sets an annotation, given as `key=value`."""
    target = f"{scaler.word.lower()} {name} -n {namespace}"
    return f"kubectl annotate {target} --overwrite {annotation} --field-manager={USER_MANAGER}"


def manifest_warning(view: HpaView) -> Reason | None:
    """Return a warning if a deployment tool's manifest contains a field that the policy moves."""
    fields_by_manager: dict[str, set[str]] = {}
    conflicts = False
    for entry in view.managed_fields:
        fields = {field for field in view.moved if field in entry.fields}
        if not entry.applies and view.spec.min_replicas == view.scaler.default_min:
            fields.discard("minReplicas")  # an update also owns the default that the API server filled in
        if fields and entry.manager != MANAGER and (entry.applies or entry.manager in CLIENT_SIDE_APPLIERS):
            fields_by_manager.setdefault(entry.manager, set()).update(fields)
            conflicts |= entry.applies
    if not fields_by_manager:
        return None
    contested = [field for field in view.moved if any(field in fields for fields in fields_by_manager.values())]
    code = Code.WillConflict if conflicts else Code.WillReset
    names = ", ".join(view.scaler.names[field] for field in contested)
    warning = code(by=", ".join(fields_by_manager), fields=names)
    # The other fields are required, and a ScaledObject's minimum defaults to 0.
    can_omit_minimum = "minReplicas" in contested and view.scaler.default_min > 0
    return warning.and_(Code.OmitFromManifest(field=view.scaler.min) if can_omit_minimum else None)
