"""Decide when an autoscaler's scale-down is disabled, and build the fields that disable and enable it. Pure.

Since Kubernetes 1.37, an HPA acts on a changed spec at once, so a deployment that resets a raised minimum stops pods
before Trimtab can restore it. KEDA passes a ScaledObject's minimum on to its HPA at once, too. While the fleet stands
at the minimum, the HPA could remove no pod anyway, so `selectPolicy: Disabled` then changes nothing else.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from trimtab._project import DOCS
from trimtab_common.scaler_kinds import SCALED_OBJECT
from trimtab_controller.hpa_documents.behavior import (
    BEHAVIOR_PATHS,
    DISABLED,
    DOWN_SELECT,
    UNTHROTTLED_UP_POLICIES,
    UP_POLICIES,
    Path,
    nest,
)
from trimtab_controller.hpa_documents.manifest import find_manifest
from trimtab_controller.hpa_documents.parse import (
    HOLD_ENDED,
    MANAGER,
    SCALE_DOWN_HOLD,
    SELECT_POLICY,
    field_managers,
    has_hold_annotation,
    owners_minimum,
    owns,
)
from trimtab_controller.hpa_documents.write_checks import parse_pause
from trimtab_controller.model.snapshot import HpaSpec, HpaView

EXPLANATION = (
    "scale-down is disabled while the replicas are at the minimum that Trimtab has raised, "
    f"so that a deployment which resets it stops no pod ({DOCS}/hpa.md#scale-down-hold)"
)
ENDED = "scale-down is no longer held"


class HoldChange(Enum):
    """A write that begins or ends the hold."""

    SET = auto()
    RELEASE = auto()


@dataclass(frozen=True, slots=True)
class Fleet:
    """What the tick of an enforced policy has seen and planned.

    Args:
        minimum: the planned minReplicas. A lower one in a later read is a reset, which is about to be restored.
        is_guarded: whether Trimtab would restore the minimum.
    """

    replicas: int
    minimum: int
    is_guarded: bool


def due_change(live: HpaView, fleet: Fleet | None, now: float) -> HoldChange | None:
    """Return the change that the hold needs, if any. Without a `fleet`, the policy only observes."""
    if fleet is not None and _is_wanted(live, fleet, now):
        return HoldChange.SET if fleet.is_guarded and not live.is_scale_down_held else None
    return HoldChange.RELEASE if has_hold_annotation(live.annotations) else None


def _is_wanted(live: HpaView, fleet: Fleet, now: float) -> bool:
    """Return whether the fleet stands at a raised minimum that a deployment may reset, and Trimtab would restore."""
    if live.scaler.kind not in BEHAVIOR_PATHS or live.has_own_select_policy:
        return False
    minimum = max(fleet.minimum, live.spec.min_replicas)
    replicas = max(fleet.replicas, live.desired_replicas or 0)
    if replicas > minimum or minimum <= owners_minimum(live) or parse_pause(live.paused, now).raising:
        return False
    if live.is_scale_down_held and live.spec.min_replicas < fleet.minimum:
        return True  # a client-side apply also resets the minimum when the manifest loses it
    manifest = find_manifest(live)
    return manifest is not None and manifest.states_minimum is not False


def survives_write(live: HpaView, after: HpaSpec) -> bool:
    """Return whether a write of the bounds keeps the hold. One that lowers the minimum ends it.

    An apply cannot remove a field that has another manager, as after a restore from a backup. Such a hold keeps its
    annotation, so that `release_body` removes it.
    """
    lowers_minimum = after.min_replicas < live.spec.min_replicas
    return live.is_scale_down_held and not (lowers_minimum and _is_sole_owner(live))


def applied_spec(live: HpaView, *, holds: bool) -> dict[str, Any]:
    """Return the hold's part of an apply's spec. The API server removes what an apply omits, with its defaults."""
    # A client-side apply that states the current value does not come to own it.
    is_taken_over = live.has_own_select_policy and _is_sole_owner(live)
    if not (holds or is_taken_over):
        return {}
    fields: dict[Path, Any] = {DOWN_SELECT: DISABLED}
    if live.behavior is None:
        fields[UP_POLICIES] = UNTHROTTLED_UP_POLICIES
    return nest({BEHAVIOR_PATHS[live.scaler.kind]: nest(fields)})


def annotation(live: HpaView, *, holds: bool) -> str | None:
    """Return the value of the hold's annotation after a write; None to have none.

    KEDA before 2.18.2 overlooks a removed `behavior` and a removed annotation. A changed one makes it rewrite its HPA.
    """
    if holds:
        return EXPLANATION
    return HOLD_ENDED if live.scaler == SCALED_OBJECT and SCALE_DOWN_HOLD in live.annotations else None


def release_body(live: HpaView) -> dict[str, Any]:
    """Return the merge patch that ends the hold and touches nothing else, unless the object has changed since."""
    metadata = {
        "resourceVersion": live.resource_version,
        "annotations": {SCALE_DOWN_HOLD: annotation(live, holds=False)},
    }
    return {"metadata": metadata, **spec_removals(live)}


def spec_removals(live: HpaView) -> dict[str, Any]:
    """Return the part of a merge patch that removes the hold's fields; empty if the object has none."""
    return nest({("spec", *path): None for path in live.held_paths})


def _is_sole_owner(live: HpaView) -> bool:
    """Return whether leaving `selectPolicy` out of an apply would remove it."""
    return owns(live, SELECT_POLICY) and field_managers(live, SELECT_POLICY) == (MANAGER,)
