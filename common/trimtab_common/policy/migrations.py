"""Migration of policies written for earlier releases: renamed fields are mapped, and removed ones are dropped.

Each change gives one deprecation warning that shows the replacement with the policy's own values.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import yaml

from trimtab._project import DOCS
from trimtab_common.errors import DeprecatedUsage, Fault
from trimtab_common.policy.quantity import duration_seconds, duration_text
from trimtab_common.policy.yaml import Document, Path, dotted
from trimtab_common.signals import Signal

REMOVED_FIELDS: Mapping[str, str] = {
    "spec.routing.maxChange": "leave it out; a weight goes where it belongs at once, and `maxShare` bounds it",
    "spec.routing.recover": "leave it out; an ejected instance comes back by itself, after longer each time",
    "spec.scaling.adopt": (
        f"leave it out; to keep an HPA as it is, annotate it with `trimtab/paused=true` as in {DOCS}/hpa.md#pause"
    ),
    "spec.scaling.behavior": "leave it out; the HPA keeps its own",
    "spec.scaling.cpu.pointsPerDay": "leave it out; a tuned target rises by 5 points a day at most",
    "spec.scaling.demand.drain": "leave it out; the time for a backlog follows from the SLO and the startup time",
    "spec.scaling.demand.utilisation": "leave it out; what a replica serves within the SLO is learned",
    "spec.scaling.drain": (
        "leave it out; the HPA and the ReplicaSet choose which pods go, and a preStop hook lets them finish"
    ),
    "spec.scaling.forecast": (
        "leave it out; `schedules` raise minReplicas ahead of what comes at a known time, `demand` ahead of a trend"
    ),
    "spec.scaling.hpa": "leave it out; Trimtab finds the HPA by the workload that it scales",
    "spec.scaling.steps.turnsPerHour": "leave it out; `steps.lowerEvery` keeps a bound from going up and down",
}
"""Fields that no longer have an effect, each with advice for the warning."""

RENAMED_FIELDS: Mapping[str, str] = {
    "spec.routing.after": "ejectAfter",
    "spec.routing.threshold": "slowAbove",
    "spec.scaling.max": "maxReplicas",
    "spec.scaling.min": "minReplicas",
    "spec.scaling.target": "scaleTargetRef",
}
_RENAMED_RANGE_FIELDS = {"floor": "from", "ceiling": "to"}
_FORMER_DEFAULT_BOUNDS = {"minReplicas": {"from": 2, "to": 2}, "maxReplicas": {"from": 10, "to": 10}}
"""The bounds that earlier releases applied if `min` and `max` were omitted."""

ROUTING, CONCURRENCY, SIGNALS, SCALING = (("spec", name) for name in ("routing", "concurrency", "signals", "scaling"))


def migrate(document: Document, file: str) -> tuple[Document, tuple[Fault, ...]]:
    """Upgrade a policy document to the current schema; return it with a warning for each deprecated field."""
    draft = _Draft(document, file)
    if draft.get("kind") == "Budget":
        _warn_budget_removed(draft)
    elif draft.section("spec"):
        _migrate_routing(draft)
        _migrate_concurrency(draft)
        _migrate_signals(draft)
        _migrate_scaling(draft)
    if not draft.warnings:
        return document, document.warnings
    migrated = replace(document, value=draft.value, lines=draft.lines, empty=frozenset(draft.empty))
    return migrated, (*document.warnings, *draft.warnings)


def _format_field(name: str, value: Any) -> str:
    """Format a field as one line of flow-style YAML, such as `minReplicas: {from: 2, to: 6}`."""
    text = yaml.safe_dump(value, default_flow_style=True, sort_keys=False, allow_unicode=True, width=10_000)
    return f"{name}: {text.removesuffix('...' + chr(10)).strip()}"


class _Draft:
    """A mutable copy of a document being migrated. Warnings refer to the original's lines."""

    def __init__(self, document: Document, file: str) -> None:
        self.file = file
        self.document = document
        self.value = copy.deepcopy(document.value)
        self.lines = dict(document.lines)
        self.empty = set(document.empty)
        self.warnings: list[Fault] = []

    def get(self, *path: str | int) -> Any:
        """Return the value at a path, or None if it or a parent is missing."""
        value = self.value
        for step in path:
            if isinstance(value, dict):
                value = value.get(step)
            else:
                value = value[step] if isinstance(value, list) and isinstance(step, int) else None
        return value

    def section(self, *path: str | int) -> dict[str, Any]:
        """Return the mapping at a path, or an empty one if there is none."""
        value = self.get(*path)
        return value if isinstance(value, dict) else {}

    def warn(self, path: Path, message: str) -> None:
        """Add a deprecation warning at the field's line."""
        self.warnings.append(DeprecatedUsage(self.file, self.document.line_of(path), dotted(path), message))

    def drop(self, path: Path, advice: str) -> None:
        """Remove a field, if present, and warn with the given advice."""
        section = self.section(*path[:-1])
        if path[-1] in section:
            del section[str(path[-1])]
            self.warn(path, advice)

    def rename(self, path: Path, name: str) -> bool:
        """Rename a field and return whether it was renamed. If the new name is also set, drop the old field and
        warn.
        """
        section = self.section(*path[:-1])
        old = str(path[-1])
        if old not in section:
            return False
        value = section.pop(old)
        if name in section:
            self.warn(path, f"leave it out; `{name}` stands beside it, and counts")
            return False
        section[name] = value
        moved = (*path[:-1], name)
        size = len(path)
        self.lines |= {(*moved, *p[size:]): line for p, line in self.lines.items() if p[:size] == path}
        self.empty = {(*moved, *p[size:]) if p[:size] == path else p for p in self.empty}
        return True


def _warn_budget_removed(draft: _Draft) -> None:
    """Warn that `kind: Budget` is no longer supported."""
    units = draft.get("spec", "units")
    shared = f"the {units} units that these policies share" if isinstance(units, int) else "what services share"
    draft.warn(
        ("kind",),
        f"budgets are gone: leave it out, and bound {shared} by a ResourceQuota or by each policy's `maxReplicas`",
    )


def _apply_renames(draft: _Draft, section: Path) -> None:
    """Rename a section's deprecated fields, with a warning for each."""
    for dotted_path, name in RENAMED_FIELDS.items():
        path = tuple(dotted_path.split("."))
        if path[:-1] != section or not draft.rename(path, name):
            continue
        for old, new in _RENAMED_RANGE_FIELDS.items():
            draft.rename((*section, name, old), new)
        value = draft.get(*section, name)
        note = ""
        if isinstance(value, dict) and value.get("from") == 0:
            value |= {"from": 1, "to": value.get("to") or 1}
            note = "; an HPA whose own minReplicas is 0 can still scale to zero"
        draft.warn(path, f"write `{_format_field(name, value)}`{note}")


def _drop_removed_fields(draft: _Draft, section: Path) -> None:
    """Drop a section's fields that are no longer supported, with a warning for each."""
    for dotted_path, advice in REMOVED_FIELDS.items():
        path = tuple(dotted_path.split("."))
        if path[: len(section)] == section:
            draft.drop(path, advice)


def _migrate_routing(draft: _Draft) -> None:
    """Migrate the deprecated fields of `routing`, and raise `validFor` to at least two intervals."""
    _apply_renames(draft, ROUTING)
    _drop_removed_fields(draft, ROUTING)
    try:
        seconds = duration_seconds(draft.get(*ROUTING, "validFor"))
        min_seconds = 2.0 * duration_seconds(draft.get("spec", "interval") or "15s")
    except ValueError:
        return
    if seconds < min_seconds:
        text = duration_text(min_seconds)
        draft.warn(
            (*ROUTING, "validFor"), f"write `validFor: {text}`: less than two intervals would end between two publishes"
        )
        draft.section(*ROUTING)["validFor"] = text


def _migrate_concurrency(draft: _Draft) -> None:
    """Drop a Celery output, which is no longer supported, and cap `perInstance` at `max`."""
    concurrency = draft.section(*CONCURRENCY)
    output = draft.section(*CONCURRENCY, "output")
    if output.get("kind") == "celery":
        size = output.get("maxPerWorker", "N")
        draft.drop(
            (*CONCURRENCY, "output"),
            f"leave it out; Celery's workers are no longer resized: start them with a fixed `--concurrency={size}`",
        )
    per_instance = concurrency.get("perInstance")
    max_limit = concurrency.get("max")
    if isinstance(per_instance, int) and isinstance(max_limit, int) and per_instance > max_limit >= 1:
        draft.warn(
            (*CONCURRENCY, "perInstance"),
            f"write `perInstance: {max_limit}`, or a larger max, which holds for all instances",
        )
        concurrency["perInstance"] = max_limit


def _migrate_signals(draft: _Draft) -> None:
    """Drop blank signal fields with a warning, so that the preset's queries apply."""
    for signal in Signal:
        path = (*SIGNALS, signal.value)
        if path in draft.empty and len(draft.section(*SIGNALS)) > 1:
            draft.drop(path, "empty, so the preset's is used; write {query: PromQL}, or null to do without it")


def _migrate_scaling(draft: _Draft) -> None:
    """Migrate the deprecated fields of `scaling`, or drop the section if it relies on a removed feature."""
    if draft.get(*SCALING, "adopt") is False:
        message = (
            "no longer there, so this policy scales nothing: "
            "leave `adopt` out if Trimtab may move the bounds of an HPA that is there, "
            "or leave out `scaling`"
        )
        draft.warn((*SCALING, "adopt"), message)
        del draft.value["spec"]["scaling"]
        return
    is_old_style = "target" in draft.section(*SCALING)
    if draft.get(*SCALING, "target", "kind") == "ReplicaSet":
        message = (
            "ReplicaSets are no longer scaled; write `scaleTargetRef: {kind: Deployment, name: "
            "...}` with the Deployment that owns it"
        )
        draft.warn((*SCALING, "target", "kind"), message)
        del draft.value["spec"]["scaling"]
        return
    _apply_renames(draft, SCALING)
    if behavior := draft.section(*SCALING).get("behavior"):
        draft.drop(
            (*SCALING, "behavior"), f"write `{_format_field('behavior', behavior)}` into the HPA itself, which keeps it"
        )
    schedules = draft.get(*SCALING, "schedules")
    for index in range(len(schedules) if isinstance(schedules, list) else 0):
        path = (*SCALING, "schedules", index)
        if draft.rename((*path, "min"), "minReplicas"):
            draft.warn((*path, "min"), f"write `{_format_field('minReplicas', draft.get(*path, 'minReplicas'))}`")
    _drop_removed_fields(draft, SCALING)
    if is_old_style:
        _apply_former_defaults(draft)


def _apply_former_defaults(draft: _Draft) -> None:
    """Fill in the replica bounds and `demand` setting that an old-style `scaling` section implied."""
    rules = draft.section(*SCALING)
    missing = {name: bound for name, bound in _FORMER_DEFAULT_BOUNDS.items() if name not in rules}
    if missing:
        text = ", ".join(f"`{_format_field(name, bound)}`" for name, bound in missing.items())
        draft.warn(SCALING, f"add {text}, as it was by default, or the HPA keeps its own")
        rules |= copy.deepcopy(missing)
    if "demand" in rules and rules["demand"] is None:
        rules["demand"] = {}
        if (*SCALING, "demand") not in draft.empty:
            message = (
                "beside `target`, null enables demand-based scaling; with `scaleTargetRef` it disables it. "
                "Write {} to keep it enabled"
            )
            draft.warn((*SCALING, "demand"), message)
