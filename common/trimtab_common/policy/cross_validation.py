"""Checks that span several fields or policies. They read raw values, so they run even if validation has failed."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from trimtab_common.errors import Fault
from trimtab_common.policy.error_messages import did_you_mean
from trimtab_common.policy.presets import preset_names
from trimtab_common.policy.yaml import Document, Path, dotted, one_line_text

_MIN_MAX_FIELDS: Sequence[tuple[tuple[str, ...], str, str, int, int | None]] = (
    (("spec", "concurrency"), "min", "max", 1, None),
    (("spec", "scaling"), "minReplicas", "maxReplicas", 2, None),
)
"""For each section: its minimum and maximum fields, and their defaults."""


type Claim = tuple[str, ...]
"""Something that only one policy may use: a name or a workload."""


@dataclass(frozen=True, slots=True)
class PolicySource:
    """One policy document as read from a file, whether valid or not."""

    file: str
    document: Document
    is_standalone: bool = False  # whether it is read for `trimtab serve`

    @property
    def key(self) -> str:
        """The policy's `namespace/name`; empty if it cannot be determined."""
        name = self.get("metadata", "name")
        namespace = self.get("metadata", "namespace") or "default"
        return f"{namespace}/{name}" if isinstance(namespace, str) and isinstance(name, str) else ""

    @property
    def place(self) -> tuple[str, str]:
        """The file and key, which identify this policy across edits."""
        return self.file, self.key

    def get(self, *path: str) -> Any:
        """Return the raw value at a field path, or None if it or a parent is missing."""
        value = self.document.value
        for step in path:
            value = value.get(step) if isinstance(value, dict) else None
        return value

    def fault(self, path: Path, message: str) -> Fault:
        """Return a fault at that field, naming any look-alike character that may have caused it."""
        line = self.document.line_of(path)
        if path in self.document.lookalikes:
            line, description = self.document.lookalikes[path]
            message = f"{message}; {description}"
        return Fault(self.file, line, dotted(path), message, one_line_text(self.key))


class PolicyConflict(NamedTuple):
    """A policy that conflicts with another one, and the resulting error."""

    source: PolicySource
    fault: Fault


def check_cross_field_rules(source: PolicySource, reported: set[Path]) -> Iterator[Fault]:
    """Yield errors for a minimum above its maximum and for `signals` without a source, except in `reported`
    sections.
    """
    for section, low_name, high_name, low_default, high_default in _MIN_MAX_FIELDS:
        given = source.get(*section)
        if section in reported or not isinstance(given, dict):
            continue
        low, high = _integer_field(given, low_name, low_default), _integer_field(given, high_name, high_default)
        if low is not None and high is not None and low > high:
            yield source.fault(section, f"{low_name} {low} is above {high_name} {high}")
    signals = ("spec", "signals")
    given = source.get(*signals)
    if signals not in reported and isinstance(given, dict) and given.get("preset") is None:
        non_signal_fields = {"preset", "prometheus", "window", "freshFor"}
        if not given.keys() - non_signal_fields:
            yield source.fault(signals, "give a preset, or at least one signal with a query")


def check_empty_targets(source: PolicySource) -> Iterator[Fault]:
    """Yield an error for a blank `cpu:` or `memory:`, which could mean either the default target or no metric."""
    for name in ("cpu", "memory"):
        path = ("spec", "scaling", name)
        if path in source.document.empty:
            message = f"empty; write {{}} for the default target, or null for an HPA without a {name} metric"
            yield source.fault(path, message)


def check_preset_exists(source: PolicySource) -> Iterator[Fault]:
    """Yield an error if the policy names an unknown preset."""
    preset = source.get("spec", "signals", "preset")
    names = preset_names()
    if isinstance(preset, str) and preset not in names:
        near = did_you_mean(preset, names)
        listed = near if near.startswith("; known") else f"{near} Known: {', '.join(names)}"
        yield source.fault(("spec", "signals", "preset"), f"there is no preset {one_line_text(preset)}{listed}")


def find_conflicts(
    sources: Sequence[PolicySource], holders: Mapping[Claim, tuple[str, str]]
) -> Iterator[PolicyConflict]:
    """Yield a conflict for each policy whose name or workload is already claimed by another.

    Args:
        holders: the (file, key) of each claim's current holder, which keeps it. Otherwise the first policy wins.
    """
    claims = [(source, path, (what, *identity)) for source in sources for path, what, identity in _claims(source)]
    first: dict[Claim, PolicySource] = {}
    for source, _, claim in claims:
        if holders.get(claim) == source.place:
            first.setdefault(claim, source)
    for source, path, claim in claims:
        holder = first.setdefault(claim, source)
        if holder is not source:
            name = "/".join(one_line_text(part) for part in claim[1:])
            message = (
                f"two policies have the same {claim[0]}, {name}: this one in {source.file} and the one at "
                f"{holder.file}:{holder.document.line_of(path)}"
            )
            yield PolicyConflict(source, source.fault(path, message))


def claims_of(source: PolicySource) -> Iterator[Claim]:
    """Return the name and workload that a policy claims exclusively."""
    return ((what, *identity) for _, what, identity in _claims(source))


def _claims(source: PolicySource) -> Iterator[tuple[Path, str, tuple[str, ...]]]:
    """Yield the field path, kind and identity of each name or workload that a policy claims."""
    namespace = source.get("metadata", "namespace") or "default"
    workload = ("spec", "scaling", "scaleTargetRef")
    kind = source.get(*workload, "kind") or "Deployment"
    candidates: list[tuple[Path, str, tuple[Any, ...]]] = [
        (("metadata", "name"), "name", (namespace, source.get("metadata", "name"))),
        ((*workload, "name"), "workload", (namespace, kind, source.get(*workload, "name"))),
    ]
    for path, what, parts in candidates:
        if all(isinstance(part, str) for part in parts):
            yield path, what, parts


def _integer_field(section: Mapping[str, Any], name: str, default: int | None) -> int | None:
    """Return a section's field, or its default, if that is an integer; otherwise None."""
    value = section.get(name, default)
    return value if isinstance(value, int) and not isinstance(value, bool) else None
