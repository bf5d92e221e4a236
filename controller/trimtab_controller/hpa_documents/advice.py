"""Commands and advice that Trimtab prints about an HPA or ScaledObject.

Users follow them under load, and their deployment tool runs afterwards. A command that sets a field therefore names
`USER_MANAGER`, and advice to remove one from a manifest links to the steps that keep its value.
"""

import json

from trimtab._project import DOCS
from trimtab_common.scaler_kinds import SCALED_OBJECT, ScalerKind
from trimtab_controller.hpa_documents.manifest import find_manifest
from trimtab_controller.hpa_documents.parse import MANAGER, USER_MANAGER, is_run_by_hand
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.snapshot import HpaView, Snapshot, known

CLIENT_SIDE_APPLIERS = ("kubectl-client-side-apply", "helm")
"""Managers that apply a manifest again with each deployment, although they appear as plain updates."""
HELM_RELEASE_MANAGER = "helm-controller"
"""The manager of a Flux HelmRelease, whose upgrades apply even the fields that its drift detection ignores."""


def annotate_command(scaler: ScalerKind, name: str, namespace: str, annotation: str) -> str:
    """Return the kubectl command that sets an annotation, given as `key=value`."""
    target = f"{scaler.word.lower()} {name} -n {namespace}"
    return f"kubectl annotate {target} --overwrite {annotation} --field-manager={USER_MANAGER}"


def remove_annotation_command(scaler: ScalerKind, name: str, namespace: str, key: str) -> str:
    """Return the kubectl command that removes an annotation. A removal leaves no field manager."""
    return f"kubectl annotate {scaler.word.lower()} {name} -n {namespace} {key}-"


def set_minimum_command(scaler: ScalerKind, name: str, namespace: str, replicas: int) -> str:
    """Return the kubectl command that sets an autoscaler's minimum."""
    target = f"{scaler.word.lower()} {name} -n {namespace}"
    patch = json.dumps({"spec": {scaler.min: replicas}}, separators=(",", ":"))
    return f"kubectl patch {target} --type=merge -p '{patch}' --field-manager={USER_MANAGER}"


def can_ignore_fields(manager: str) -> bool:
    """Return whether a deployment tool may have ignore rules. kubectl, Helm and a Flux HelmRelease have none."""
    return manager != HELM_RELEASE_MANAGER and not is_run_by_hand(manager)


def describe_remedy(manager: str, fields: str) -> str:
    """Return the sentence that says how to keep a deployment tool from applying these fields again."""
    if can_ignore_fields(manager):
        return f"Let it ignore {fields} ({DOCS}/gitops.md#ignore-a-field)"
    if manager == HELM_RELEASE_MANAGER:
        return f"A HelmRelease cannot ignore {fields}, so follow {DOCS}/gitops.md#flux-helmrelease"
    return f"It cannot ignore {fields}, so follow {DOCS}/gitops.md#migrate-an-existing-manifest"


def minimum_warnings(snapshot: Snapshot) -> list[str]:
    """Return a warning for each autoscaler whose manifest states a minimum that its policy moves."""
    views = (known(service.hpa) for service in snapshot.services.values())
    return [warning for view in views if view is not None and (warning := _minimum_warning(view))]


def _minimum_warning(view: HpaView) -> str | None:
    """Return that warning for one autoscaler, with its remedy; None if it needs none."""
    manifest = find_manifest(view) if "minReplicas" in view.moved and view.foreign_owner is None else None
    if manifest is None or not manifest.states_minimum:
        return None
    manager, field = manifest.deployer.manager, view.scaler.min
    remedy = describe_remedy(manager, field)
    if view.scaler == SCALED_OBJECT and is_run_by_hand(manager):
        remedy = f"See {DOCS}/gitops.md#scaledobject"
    subject = f"{view.scaler.word} {view.namespace}/{view.name}"
    return f"the manifest of {subject} states {field}, so {manager} can reset what Trimtab raises. {remedy}"


def manifest_warning(view: HpaView) -> Reason | None:
    """Return a warning if a deployment tool's manifest contains a field that the policy moves."""
    fields_by_manager: dict[str, set[str]] = {}
    conflicts = False
    manifest = find_manifest(view)
    for entry in view.managed_fields:
        stated = entry.fields - {"minReplicas"}
        if manifest is not None and manifest.states_minimum and entry == manifest.deployer:
            stated |= {"minReplicas"}
        fields = stated.intersection(view.moved)
        if fields and entry.manager != MANAGER and (entry.applies or entry.manager in CLIENT_SIDE_APPLIERS):
            fields_by_manager.setdefault(entry.manager, set()).update(fields)
            conflicts |= entry.applies
    if not fields_by_manager:
        return None
    contested = [field for field in view.moved if any(field in fields for fields in fields_by_manager.values())]
    names = ", ".join(view.scaler.names[field] for field in contested)
    managers = ", ".join(fields_by_manager)
    if all(map(can_ignore_fields, fields_by_manager)):  # the object does not show whether they do
        return Code.MayReset(by=managers, fields=names)
    code = Code.WillConflict if conflicts else Code.WillReset
    warning = code(by=managers, fields=names)
    # The other fields are required, and a ScaledObject's minimum defaults to 0.
    can_omit_minimum = "minReplicas" in contested and view.scaler.default_min > 0
    return warning.and_(Code.OmitFromManifest(field=view.scaler.min) if can_omit_minimum else None)
