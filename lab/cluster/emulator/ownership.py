"""Track field ownership in `metadata.managedFields`, as server-side apply does.

A field is a path of keys to a leaf. Lists and the structs in `_ATOMIC` are leaves. Of `metadata`, only labels,
annotations, owner references and finalizers are tracked. `status` is not tracked.
"""

import datetime as dt
from collections.abc import Iterable, Iterator
from typing import Any

type Path = tuple[str, ...]
type Leaves = dict[Path, Any]
_ATOMIC = {("spec", "selector")}
_METADATA = ("labels", "annotations", "ownerReferences", "finalizers")


def now() -> str:
    """Return the current time as Kubernetes writes it."""
    return dt.datetime.now(dt.UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def ownable_fields(document: dict[str, Any]) -> Leaves:
    """Return the ownable fields of an object, with their values."""
    meta = document.get("metadata", {})
    body = {key: value for key, value in document.items() if key not in ("apiVersion", "kind", "metadata", "status")}
    body["metadata"] = {key: meta[key] for key in _METADATA if key in meta}
    return dict(_walk(body, ()))


def read(document: dict[str, Any], path: Path) -> Any:
    """Return the value at a path, or None if it is absent."""
    value: Any = document
    for key in path:
        value = value.get(key) if isinstance(value, dict) else None
    return value


def write(document: dict[str, Any], path: Path, value: Any) -> None:
    """Set the value at a path, making its parents."""
    for key in path[:-1]:
        document = document.setdefault(key, {})
    document[path[-1]] = value


def drop_field(document: dict[str, Any], path: Path) -> None:
    """Remove the value at a path, and the parents that it leaves empty."""
    *parents, last = path
    chain = [document]
    for key in parents:
        chain.append(chain[-1].get(key, {}))
    chain[-1].pop(last, None)
    for parent, key, child in reversed(list(zip(chain, parents, chain[1:], strict=False))):
        if child == {}:
            parent.pop(key, None)


def owned_fields(document: dict[str, Any], manager: str, operation: str) -> set[Path]:
    """Return the fields that a manager owns through one operation, `Apply` or `Update`."""
    return {
        path
        for entry in _entries(document)
        if (entry["manager"], entry["operation"]) == (manager, operation)
        for path in _unfold(entry["fieldsV1"], ())
    }


def live_managers(document: dict[str, Any], path: Path) -> set[tuple[str, str]]:
    """Return the (manager, operation) pairs that own a field."""
    return {(e["manager"], e["operation"]) for e in _entries(document) if path in set(_unfold(e["fieldsV1"], ()))}


def find_conflicts(document: dict[str, Any], manager: str, applied: Leaves) -> list[tuple[Path, str]]:
    """Return each field that the apply would change and another manager owns, with that manager's name."""
    return [
        (path, other)
        for path, value in applied.items()
        if read(document, path) != value
        for other, operation in sorted(live_managers(document, path))
        if (other, operation) != (manager, "Apply")
    ]


def record_apply(document: dict[str, Any], manager: str, fields: set[Path], api_version: str, taken: set[Path]) -> None:
    """Make `fields` all that the manager owns by Apply, and take the `taken` ones from all others."""
    _set(document, manager, "Apply", fields, api_version)
    _take(document, taken, (manager, "Apply"), api_version)


def record_update(
    document: dict[str, Any], manager: str, operation: str, moved: Iterable[Path], api_version: str
) -> None:
    """Give a non-apply writer sole ownership of the fields it changed, and drop the owners of removed fields."""
    fields, present = set(moved), set(ownable_fields(document))
    _take(document, fields, (manager, operation), api_version)
    for entry in list(_entries(document)):
        entry_fields = set(_unfold(entry["fieldsV1"], ()))
        if not entry_fields <= present:
            _set(document, entry["manager"], entry["operation"], entry_fields & present, api_version)
    if fields:
        _set(document, manager, operation, owned_fields(document, manager, operation) | fields, api_version)


def _take(document: dict[str, Any], fields: set[Path], winner: tuple[str, str], api_version: str) -> None:
    for entry in list(_entries(document)):
        who = (entry["manager"], entry["operation"])
        entry_fields = set(_unfold(entry["fieldsV1"], ()))
        if who != winner and entry_fields & fields:
            _set(document, *who, entry_fields - fields, api_version)


def _set(document: dict[str, Any], manager: str, operation: str, fields: set[Path], api_version: str) -> None:
    entries = document["metadata"].setdefault("managedFields", [])
    existing = next((e for e in entries if (e["manager"], e["operation"]) == (manager, operation)), None)
    if existing is not None and set(_unfold(existing["fieldsV1"], ())) == fields:
        return
    if existing is not None:
        entries.remove(existing)
    if fields:
        tree: dict[str, Any] = {}
        for path in sorted(fields):
            write(tree, tuple(f"f:{key}" for key in path), {})
        who = {"manager": manager, "operation": operation, "apiVersion": api_version, "time": now()}
        entries.append({**who, "fieldsType": "FieldsV1", "fieldsV1": tree})


def _entries(document: dict[str, Any]) -> list[dict[str, Any]]:
    entries: list[dict[str, Any]] = document.get("metadata", {}).get("managedFields", [])
    return entries


def _walk(value: Any, path: Path) -> Iterator[tuple[Path, Any]]:
    if isinstance(value, dict) and value and path not in _ATOMIC:
        for key, child in value.items():
            yield from _walk(child, (*path, key))
    elif value is not None and value != {}:
        yield path, value


def _unfold(tree: dict[str, Any], path: Path) -> Iterator[Path]:
    for key, child in tree.items():
        here = (*path, key.removeprefix("f:"))
        if child:
            yield from _unfold(child, here)
        else:
            yield here
