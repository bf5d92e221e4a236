"""Read an autoscaler's `behavior`, and separate the owner's part from that of Trimtab's scale-down hold. Pure."""

from collections.abc import Iterable, Mapping
from typing import Any

from trimtab_common.scaler_kinds import HPA, SCALED_OBJECT, ScalerKind

type Path = tuple[str, ...]

BEHAVIOR_PATHS: Mapping[str, Path] = {
    HPA.kind: ("behavior",),
    SCALED_OBJECT.kind: ("advanced", "horizontalPodAutoscalerConfig", "behavior"),
}
"""Where the spec of each kind has its `behavior`. Other kinds have none."""
DOWN_SELECT: Path = ("scaleDown", "selectPolicy")
UP_POLICIES: Path = ("scaleUp", "policies")
DISABLED = "Disabled"
DEFAULT_SELECT = "Max"
UNTHROTTLED_UP_POLICIES = [
    {"type": "Pods", "value": 4, "periodSeconds": 1},
    {"type": "Percent", "value": 100, "periodSeconds": 1},
]
"""The scale-up policies of a `behavior` that only the hold needs. Without a `behavior`, an HPA may double at each sync.
The default policies allow that only every 15 s, and count a raised minimum against it."""
_SERVER_DEFAULTS = {
    "scaleUp": {"stabilizationWindowSeconds": 0, "selectPolicy": DEFAULT_SELECT},
    "scaleDown": {"policies": [{"type": "Percent", "value": 100, "periodSeconds": 15}]},
}
"""What the API server adds to an HPA's `behavior`, besides the two fields of the hold."""


def behavior_of(spec: Mapping[str, Any], scaler: ScalerKind) -> Mapping[str, Any] | None:
    """Return the `behavior` of a raw spec, or None if it has none."""
    path = BEHAVIOR_PATHS.get(scaler.kind)
    behavior = None if path is None else value_at(spec, path)
    return behavior if isinstance(behavior, Mapping) else None


def find_held_paths(spec: Mapping[str, Any], scaler: ScalerKind, *, is_chosen: bool) -> tuple[Path, ...]:
    """Return what to remove from the spec of an object that is marked as held, so that it is as its owner wrote it.

    Args:
        is_chosen: whether the scale-down's `selectPolicy` is the owner's by now.
    """
    behavior = behavior_of(spec, scaler)
    if behavior is None:
        return ()
    paths = [] if is_chosen or value_at(behavior, DOWN_SELECT) is None else [DOWN_SELECT]
    if value_at(behavior, UP_POLICIES) == UNTHROTTLED_UP_POLICIES:
        paths.append(UP_POLICIES)
    root = BEHAVIOR_PATHS[scaler.kind]
    if UP_POLICIES in paths and without_paths(behavior, paths) == _SERVER_DEFAULTS:
        return (root,)
    remaining = without_paths(spec, [(*root, *path) for path in paths])
    return tuple(dict.fromkeys(_first_missing(remaining, (*root, *path)) for path in paths))


def value_at(document: object, path: Path) -> Any:
    """Return the value at a path of nested objects, or None if there is none."""
    for key in path:
        document = document.get(key) if isinstance(document, Mapping) else None
    return document


def without_paths(document: Mapping[str, Any], paths: Iterable[Path]) -> dict[str, Any]:
    """Return a copy without the values at these existing paths, and without the objects that this leaves empty."""
    copy = dict(document)
    for key, *rest in paths:
        if rest and (child := without_paths(copy[key], [tuple(rest)])):
            copy[key] = child
        else:
            del copy[key]
    return copy


def nest(values: Mapping[Path, Any]) -> dict[str, Any]:
    """Return the nested objects that have each value at its path."""
    document: dict[str, Any] = {}
    for (*parents, key), value in values.items():
        parent = document
        for name in parents:
            parent = parent.setdefault(name, {})
        parent[key] = value
    return document


def _first_missing(document: Mapping[str, Any], path: Path) -> Path:
    """Return the shortest beginning of a path at which the document has no value."""
    return next(path[:length] for length in range(1, len(path) + 1) if value_at(document, path[:length]) is None)
