"""Migration of policies written for earlier releases: renamed fields are mapped, and removed ones are dropped.

Each change gives one deprecation warning that shows the replacement with the policy's own values.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import yaml

from trimtab_controller.errors import Fault, Outdated
from trimtab_controller.model.sample import Signal
from trimtab_controller.policy.quantity import duration_seconds, duration_text
from trimtab_controller.policy.yaml import Document, Path, dotted

GONE: Mapping[str, str] = {
    "spec.routing.maxChange": "leave it out; a weight goes where it belongs at once, and `maxShare` bounds it",
    "spec.routing.recover": "leave it out; an ejected instance comes back by itself, after longer each time",
    "spec.scaling.adopt": "leave it out; to keep an HPA as it is, annotate it with `trimtab/paused=true`, or leave out `scaling`",
    "spec.scaling.behavior": "leave it out; the HPA keeps its own",
    "spec.scaling.cpu.pointsPerDay": "leave it out; a tuned target rises by 5 points a day at most",
    "spec.scaling.demand.drain": "leave it out; what waits should be served within a minute",
    "spec.scaling.demand.utilisation": "leave it out; what a replica serves within the SLO is learned",
    "spec.scaling.drain": "leave it out; the HPA and the ReplicaSet choose which pods go, and a preStop hook lets them finish",
    "spec.scaling.forecast": "leave it out; `schedules` raise minReplicas ahead of what comes at a known time, `demand` ahead of a trend",
    "spec.scaling.hpa": "leave it out; Trimtab finds the HPA by the workload that it scales",
    "spec.scaling.steps.turnsPerHour": "leave it out; `steps.lowerEvery` keeps a bound from going up and down",
}
"""Fields that no longer have an effect, each with advice for the warning."""

RENAMED: Mapping[str, str] = {
    "spec.routing.after": "ejectAfter",
    "spec.routing.threshold": "slowAbove",
    "spec.scaling.max": "maxReplicas",
    "spec.scaling.min": "minReplicas",
    "spec.scaling.target": "scaleTargetRef",
}
_RANGE = {"floor": "from", "ceiling": "to"}
_BOUNDS = {"minReplicas": {"from": 2, "to": 2}, "maxReplicas": {"from": 10, "to": 10}}
"""The bounds that earlier releases applied if `min` and `max` were omitted."""

ROUTING, CONCURRENCY, SIGNALS, SCALING = (("spec", name) for name in ("routing", "concurrency", "signals", "scaling"))


def brought_up_to_date(document: Document, file: str) -> tuple[Document, tuple[Fault, ...]]:
    """Upgrade a policy document to the current schema; return it with a warning for each deprecated field."""
    draft = _Draft(document, file)
    if draft.get("kind") == "Budget":
        _budget(draft)
    elif draft.sections("spec"):
        _routing(draft)
        _concurrency(draft)
        _signals(draft)
        _scaling(draft)
    if not draft.warnings:
        return document, document.warnings
    brought = replace(document, value=draft.value, lines=draft.lines, empty=frozenset(draft.empty))
    return brought, (*document.warnings, *draft.warnings)


def _flow(name: str, value: Any) -> str:
    """Format a field as one line of flow-style YAML, such as `minReplicas: {from: 2, to: 6}`."""
    text = yaml.safe_dump(value, default_flow_style=True, sort_keys=False, allow_unicode=True, width=10_000)
    return f"{name}: {text.removesuffix('...' + chr(10)).strip()}"


class _Draft:
    """A mutable copy of a document being migrated. Warnings refer to the original's lines."""

    def __init__(self, document: Document, file: str) -> None:
        self.file, self.document = file, document
        self.value = copy.deepcopy(document.value)
        self.lines, self.empty = dict(document.lines), set(document.empty)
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

    def sections(self, *path: str | int) -> dict[str, Any]:
        """Return the mapping at a path, or an empty one if there is none."""
        value = self.get(*path)
        return value if isinstance(value, dict) else {}

    def warn(self, path: Path, message: str) -> None:
        """Add a deprecation warning at the field's line."""
        self.warnings.append(Outdated(self.file, self.document.line_of(path), dotted(path), message))

    def drop(self, path: Path, instead: str) -> None:
        """Remove a field, if present, and warn with the given advice."""
        section = self.sections(*path[:-1])
        if path[-1] in section:
            del section[str(path[-1])]
            self.warn(path, instead)

    def rename(self, path: Path, name: str) -> bool:
        """Rename a field and return whether it was renamed. If the new name is also set, drop the old field and
        warn.
        """
        section, old = self.sections(*path[:-1]), str(path[-1])
        if old not in section:
            return False
        value = section.pop(old)
        if name in section:
            self.warn(path, f"leave it out; `{name}` stands beside it, and counts")
            return False
        section[name] = value
        moved, size = (*path[:-1], name), len(path)
        self.lines |= {(*moved, *p[size:]): line for p, line in self.lines.items() if p[:size] == path}
        self.empty = {(*moved, *p[size:]) if p[:size] == path else p for p in self.empty}
        return True


def _budget(draft: _Draft) -> None:
    """Warn that `kind: Budget` is no longer supported."""
    units = draft.get("spec", "units")
    shared = f"the {units} units that these policies share" if isinstance(units, int) else "what services share"
    draft.warn(
        ("kind",),
        f"budgets are gone: leave it out, and bound {shared} by a ResourceQuota or by each policy's `maxReplicas`",
    )


def _renamed(draft: _Draft, section: Path) -> None:
    """Rename a section's deprecated fields, with a warning for each."""
    for place, name in RENAMED.items():
        path = tuple(place.split("."))
        if path[:-1] != section or not draft.rename(path, name):
            continue
        for old, new in _RANGE.items():
            draft.rename((*section, name, old), new)
        value, more = draft.get(*section, name), ""
        if isinstance(value, dict) and value.get("from") == 0:
            value |= {"from": 1, "to": value.get("to") or 1}
            more = "; an HPA whose own minReplicas is 0 can still scale to zero"
        draft.warn(path, f"write `{_flow(name, value)}`{more}")


def _gone(draft: _Draft, section: Path) -> None:
    """Drop a section's fields that are no longer supported, with a warning for each."""
    for place, instead in GONE.items():
        path = tuple(place.split("."))
        if path[: len(section)] == section:
            draft.drop(path, instead)


def _routing(draft: _Draft) -> None:
    """Migrate the deprecated fields of `routing`, and raise `validFor` to at least two intervals."""
    _renamed(draft, ROUTING)
    _gone(draft, ROUTING)
    try:
        seconds = duration_seconds(draft.get(*ROUTING, "validFor"))
        least = 2.0 * duration_seconds(draft.get("spec", "interval") or "15s")
    except ValueError:
        return
    if seconds < least:
        text = duration_text(least)
        draft.warn(
            (*ROUTING, "validFor"), f"write `validFor: {text}`: less than two intervals would end between two publishes"
        )
        draft.sections(*ROUTING)["validFor"] = text


def _concurrency(draft: _Draft) -> None:
    """Drop a Celery output, which is no longer supported, and cap `perInstance` at `max`."""
    rules = draft.sections(*CONCURRENCY)
    output = draft.sections(*CONCURRENCY, "output")
    if output.get("kind") == "celery":
        size = output.get("maxPerWorker", "N")
        draft.drop(
            (*CONCURRENCY, "output"),
            f"leave it out; Celery's workers are no longer resized: start them with a fixed `--concurrency={size}`",
        )
    each, most = rules.get("perInstance"), rules.get("max", 200)
    if isinstance(each, int) and isinstance(most, int) and each > most >= 1:
        draft.warn(
            (*CONCURRENCY, "perInstance"),
            f"write `perInstance: {most}`, or a larger max, which holds for all instances",
        )
        rules["perInstance"] = most


def _signals(draft: _Draft) -> None:
    """Drop blank signal fields with a warning, so that the preset's queries apply."""
    for signal in Signal:
        path = (*SIGNALS, signal.value)
        if path in draft.empty and len(draft.sections(*SIGNALS)) > 1:
            draft.drop(path, "empty, so the preset's is used; write {query: PromQL}, or null to do without it")


def _scaling(draft: _Draft) -> None:
    """Migrate the deprecated fields of `scaling`, or drop the section if it relies on a removed feature."""
    if draft.get(*SCALING, "adopt") is False:
        message = (
            "no longer there, so this policy scales nothing: leave `adopt` out if Trimtab may move the bounds of an HPA that is there, "
            "or leave out `scaling`"
        )
        draft.warn((*SCALING, "adopt"), message)
        del draft.value["spec"]["scaling"]
        return
    old = "target" in draft.sections(*SCALING)
    if draft.get(*SCALING, "target", "kind") == "ReplicaSet":
        message = "ReplicaSets are no longer scaled; write `scaleTargetRef: {kind: Deployment, name: ...}` with the Deployment that owns it"
        draft.warn((*SCALING, "target", "kind"), message)
        del draft.value["spec"]["scaling"]
        return
    _renamed(draft, SCALING)
    if behavior := draft.sections(*SCALING).get("behavior"):
        draft.drop((*SCALING, "behavior"), f"write `{_flow('behavior', behavior)}` into the HPA itself, which keeps it")
    schedules = draft.get(*SCALING, "schedules")
    for index in range(len(schedules) if isinstance(schedules, list) else 0):
        path = (*SCALING, "schedules", index)
        if draft.rename((*path, "min"), "minReplicas"):
            draft.warn((*path, "min"), f"write `{_flow('minReplicas', draft.get(*path, 'minReplicas'))}`")
    _gone(draft, SCALING)
    if old:
        _former_defaults(draft)


def _former_defaults(draft: _Draft) -> None:
    """Fill in the replica bounds and `demand` setting that an old-style `scaling` section implied."""
    rules = draft.sections(*SCALING)
    missing = {name: bound for name, bound in _BOUNDS.items() if name not in rules}
    if missing:
        text = ", ".join(f"`{_flow(name, bound)}`" for name, bound in missing.items())
        draft.warn(SCALING, f"add {text}, as it was by default, or the HPA keeps its own")
        rules |= copy.deepcopy(missing)
    if "demand" in rules and rules["demand"] is None:
        rules["demand"] = {}
        if (*SCALING, "demand") not in draft.empty:
            message = "beside `target`, null enables demand-based scaling; with `scaleTargetRef` it disables it. Write {} to keep it enabled"
            draft.warn((*SCALING, "demand"), message)
