"""Build the patches that return an HPA or ScaledObject to the values it was adopted with. Pure."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from controller.model.plan import HpaWrite
from controller.model.snapshot import HpaView, ResourceTarget
from controller.scaler.kinds import FIELDS
from controller.scaler.manifest import merged_metrics, running_replicas, show
from controller.scaler.may_write import parse_pause
from controller.scaler.read import (
    ASLEEP,
    INSTALLATION,
    MANAGED_BY,
    MANAGER,
    ORIGINAL,
    PAUSED,
    POLICY,
    originals,
    owns,
    values,
)


def obstacle_to_giving_back(live: HpaView, at: float) -> str | None:
    """Why an HPA whose policy is gone must not be touched `at` this time (seconds since the epoch); None when it may be."""
    pause = parse_pause(live.paused, at)
    if live.foreign_owner is not None:
        return f"it belongs to {live.foreign_owner} and is left alone"
    if pause.lowering and pause.raising:
        return pause.why
    # At 0, a minReplicas above 0 would keep the HPA from ever waking its target.
    return None if running_replicas(live) else "nothing runs, or it is not known what does"


def original(live: HpaView) -> tuple[list[dict[str, Any]], str]:
    """JSON Patch that puts back what the HPA was found with, and what it does in words.

    A bound acts at once, past every limit of the HPA: so maxReplicas goes no lower than what runs, where lower would stop pods.
    Lowering minReplicas stops none by itself: the HPA then follows its own metrics, at its own pace.
    """
    originally, now = originals(live), values(live.spec)
    ours = [field for field in FIELDS if owns(live, field)]  # the rest has been taken back already
    if live.created or not originally or not ours:
        return [], f"it stays as it is, {show(live.spec)}"
    back = {field: (originally if field in ours else now)[field] for field in FIELDS}
    low, high = back["minReplicas"], back["maxReplicas"]
    if "maxReplicas" in ours:
        high = max(high, running_replicas(live) or 0, low)
    targets = tuple(ResourceTarget(*target) for target in back["metrics"].items())
    after = replace(live.spec, min_replicas=min(low, high), max_replicas=high, targets=targets)
    put = {**values(after), "metrics": merged_metrics(HpaWrite("", "", live.spec, after, ""), live)}
    names = live.scaler.names
    operations = [{"op": "add", "path": f"/spec/{names[field]}", "value": put[field]} for field in ours]
    words = f"back to {show(after)}"
    if "maxReplicas" in ours and high > originally["maxReplicas"]:
        words += (
            f"; {high} replicas run, so maxReplicas is not yet {originally['maxReplicas']} as it was: set it yourself"
        )
    return [_version(live), *operations], words


def release(live: HpaView, *, renamed: bool) -> list[dict[str, Any]]:
    """JSON Patch that lets go of the HPA as it is: no value changes, and no manager is left to hold what was ours.

    An apply that leaves fields out would reset them, so our entries are taken out of managedFields instead.
    """
    marks = (POLICY,) if renamed else (POLICY, ORIGINAL, INSTALLATION, PAUSED, ASLEEP)
    gone = [f"annotations/{name.replace('/', '~1')}" for name in marks if name in live.annotations]
    if renamed:
        return [_version(live), *({"op": "remove", "path": f"/metadata/{path}"} for path in gone)]
    if live.created:
        gone.append(f"labels/{MANAGED_BY.replace('/', '~1')}")
    ours = [n for n, hand in enumerate(live.hands) if hand.manager == MANAGER]
    if len(ours) < len(live.hands):
        gone += [f"managedFields/{n}" for n in reversed(ours)]
    operations: list[dict[str, Any]] = [{"op": "remove", "path": f"/metadata/{path}"} for path in gone]
    if len(ours) == len(live.hands):  # an empty list would leave it as it is
        operations.append({"op": "replace", "path": "/metadata/managedFields", "value": [{}]})
    return [_version(live), *operations]


def _version(live: HpaView) -> dict[str, Any]:
    return {"op": "test", "path": "/metadata/resourceVersion", "value": live.resource_version}
