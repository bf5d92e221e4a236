"""Find the triggers of a ScaledObject that read Trimtab's own metrics, and so stop working without Trimtab. Pure."""

import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from trimtab_common.scaler_kinds import SCALED_OBJECT
from trimtab_controller.model.snapshot import HpaView

_SELECTOR = re.compile(r"\btrimtab_desired_replicas\b(?:\s*\{(?P<labels>[^}]*)\})?")
_POLICY_LABEL = re.compile(r"""\bpolicy\s*=\s*["']([^"']*)["']""")
_SERVICE_URL = re.compile(r"https?://trimtab\.([a-z0-9-]+)(?:[.:/]|$)")

REPLACE_TRIGGER = (
    "its trigger reads trimtab_desired_replicas, which is no longer published. Replace that trigger: "
    "until then it cannot scale the workload, and KEDA scales to zero again if it reads the missing value as 0"
)


def reads_trimtab(scaler: HpaView) -> bool:
    """Return whether any trigger reads `trimtab_desired_replicas`."""
    return any(_SELECTOR.search(value) for value in _trigger_values(scaler))


def reads_policy(scaler: HpaView, key: str) -> bool:
    """Return whether a trigger may read this policy's `trimtab_desired_replicas`, and not only that of others."""
    return _selects_policy(_trigger_values(scaler), key)


def other_active_triggers(scaler: HpaView, key: str) -> list[str]:
    """Return the names, or else the types, of the active triggers that do not read this policy's metric."""
    if scaler.has_scaling_modifiers:  # only the formula's result activates the workload
        return []
    active = (scaler.metrics[index] for index in scaler.active_triggers)
    others = (trigger for trigger in active if not _selects_policy(_settings(trigger), key))
    return [str(trigger.get("name") or trigger.get("type")) for trigger in others]


def reads_directly(scaler: HpaView) -> bool:
    """Return whether all triggers on `trimtab_desired_replicas` read the controller's page, and none a store."""
    types = (trigger.get("type") for trigger in scaler.metrics if _SELECTOR.search(str(trigger.get("metadata"))))
    return all(kind == "metrics-api" for kind in types)


def policies_read(scaler: HpaView) -> set[str]:
    """Return the keys of the policies that the triggers select by an exact `policy` label."""
    selectors = (match for value in _trigger_values(scaler) for match in _SELECTOR.finditer(value))
    return {key for match in selectors for key in _POLICY_LABEL.findall(match["labels"] or "")}


def installations_read(scaler: HpaView) -> set[str]:
    """Return the namespaces of the Trimtab Services that the triggers address directly."""
    matches = (_SERVICE_URL.match(value) for value in _trigger_values(scaler))
    return {match[1] for match in matches if match}


def _trigger_values(scaler: HpaView) -> Iterator[str]:
    """Return the text of a ScaledObject's trigger settings, in which Trimtab's metric or address may appear."""
    if scaler.scaler != SCALED_OBJECT:
        return
    for trigger in scaler.metrics:
        yield from _settings(trigger)


def _settings(trigger: Mapping[str, Any]) -> Iterator[str]:
    return map(str, (trigger.get("metadata") or {}).values())


def _selects_policy(settings: Iterable[str], key: str) -> bool:
    selectors = (match for value in settings for match in _SELECTOR.finditer(value))
    return any(set(_POLICY_LABEL.findall(match["labels"] or "")) <= {key} for match in selectors)
