"""Tell whether the manifest from which a tool deploys an autoscaler states its minimum. Pure.

A client-side apply leaves its manifest in an annotation. Other tools show it only by owning the field, which ends when
Trimtab changes the value. So each write records what is known, with the time of the tool's last deployment.
"""

import json
from typing import NamedTuple

from trimtab_common.scaler_kinds import HPA
from trimtab_controller.hpa_documents.parse import (
    INTERACTIVE_MANAGERS,
    KEDA_MANAGERS,
    MANAGER,
    TARGET_REF,
    field_managers,
    last_applied_spec,
)
from trimtab_controller.model.snapshot import HpaView, ManagedFieldsEntry

MANIFEST = "trimtab/manifest"
"""The annotation that records whether the manifest states the minimum."""
_NOT_DEPLOYERS = frozenset({MANAGER, *INTERACTIVE_MANAGERS, *KEDA_MANAGERS})


class Manifest(NamedTuple):
    """What is known about the manifest of an autoscaler.

    Args:
        deployer: the tool that deploys it.
        states_minimum: None if the object does not show it.
    """

    deployer: ManagedFieldsEntry
    states_minimum: bool | None


def find_manifest(view: HpaView) -> Manifest | None:
    """Return what is known about the object's manifest; None if Trimtab created the object, or no tool deploys it."""
    deployer = _find_deployer(view)
    if deployer is None:
        return None
    if (applied := _client_side_spec(view, deployer)) is not None:
        return Manifest(deployer, applied.get(view.scaler.min) is not None)
    if "minReplicas" in deployer.fields:
        # An update also owns the default that the API server has filled in.
        may_be_default = not deployer.applies and view.scaler == HPA and view.spec.min_replicas == HPA.default_min
        return Manifest(deployer, None if may_be_default else True)
    if deployer.applies and not field_managers(view, "minReplicas"):
        return Manifest(deployer, states_minimum=False)
    return Manifest(deployer, _recall_minimum(view, deployer))


def manifest_annotation(view: HpaView) -> str:
    """Return the value of `trimtab/manifest` for a write; empty if the object needs none."""
    manifest = find_manifest(view)
    if manifest is None or _client_side_spec(view, manifest.deployer) is not None:
        return ""
    deployer = manifest.deployer
    record = {"manager": deployer.manager, "deployedAt": deployer.since, "statesMinimum": manifest.states_minimum}
    return json.dumps(record, separators=(",", ":"))


def _find_deployer(view: HpaView) -> ManagedFieldsEntry | None:
    """Return the tool that owns the minimum, or else the last one that has deployed the whole object."""
    if view.created:
        return None
    tools = (entry for entry in view.managed_fields if entry.manager not in _NOT_DEPLOYERS)
    deployers = (entry for entry in tools if not entry.fields.isdisjoint(("minReplicas", TARGET_REF)))
    return max(deployers, key=lambda entry: ("minReplicas" in entry.fields, entry.since), default=None)


def _client_side_spec(view: HpaView, deployer: ManagedFieldsEntry) -> dict[str, object] | None:
    """Return the spec of the last client-side apply, unless a tool that does not update it has taken over."""
    return None if deployer.applies or deployer.manager == "helm" else last_applied_spec(view.annotations)


def _recall_minimum(view: HpaView, deployer: ManagedFieldsEntry) -> bool | None:
    """Return whether the manifest of a tool that does not own the minimum states it, according to the record."""
    try:
        record = json.loads(view.annotations.get(MANIFEST, "{}"))
    except ValueError, RecursionError:
        return None
    if not isinstance(record, dict) or record.get("manager") != deployer.manager:
        return None
    if deployer.applies and record.get("deployedAt") != deployer.since:
        return False  # a server-side apply owns each field that it states
    states_minimum = record.get("statesMinimum")
    return states_minimum if isinstance(states_minimum, bool) else None
