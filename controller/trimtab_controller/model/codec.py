"""Convert a `ServiceSnapshot` to and from the `inputs` of a journal record.

Both directions are derived from the dataclasses' type hints, so a new field is recorded without a change here. It needs
a default, which older records then get. The tables below only pin the parts of the format that are published.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import MISSING, Field, dataclass, fields, is_dataclass
from enum import Enum
from functools import cache
from types import MappingProxyType, NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from trimtab_common.scaler_kinds import ScalerKind
from trimtab_controller.model.sample import Fresh, Sample, Stale
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Instance,
    Known,
    NotAsked,
    QueueView,
    ResourceTarget,
    ScaleView,
    ServiceSnapshot,
    Unknown,
)

Json = dict[str, Any]

_JSON_NAMES: Mapping[type, Mapping[str, str]] = {
    Fresh: {"age_seconds": "age"},
    Stale: {"age_seconds": "age"},
    HpaSpec: {"min_replicas": "min", "max_replicas": "max"},
    HpaView: {
        "current_replicas": "current",
        "desired_replicas": "desired",
        "idle_min_replicas": "least",
        "managed_fields": "hands",
    },
    ScalerKind: {"default_min": "least", "default_max": "most"},
}
"""Fields whose JSON name differs from their own."""
ALWAYS_WRITTEN: Mapping[type, tuple[str, ...]] = {
    ServiceSnapshot: ("metrics_problem", "instances_complete", "scraped_every", "hpa", "scale", "queue", "published"),
    Instance: ("ready", "terminating", "uid"),
    HpaView: ("current", "desired", "limited_by_max", "paused", "least", "adopted", "foreign_owner", "holder"),
    ScaleView: ("creation_failure",),
    QueueView: ("has_counters",),
}
"""JSON fields that readers rely on. Any other field is omitted at its default, to keep records small."""
_DUE_WORK = ("due", "due_starts", "takes")
"""The fields of a queue that are written together whenever it has deferred work."""


@dataclass(frozen=True, slots=True)
class _Codec:
    """Both directions of the conversion of one type."""

    encode: Callable[[Any], Any]
    decode: Callable[[Any], Any]


def encode_snapshot(snapshot: ServiceSnapshot) -> Json:
    """Convert a snapshot to plain JSON types."""
    encoded: Json = _codec(ServiceSnapshot).encode(snapshot)
    return encoded


def decode_snapshot(encoded: Mapping[str, Any]) -> ServiceSnapshot:
    """Rebuild a snapshot. Missing fields get their defaults, and unknown fields and signals are ignored."""
    snapshot: ServiceSnapshot = _codec(ServiceSnapshot).decode(encoded)
    return snapshot


@cache
def _codec(hint: Any) -> _Codec:
    """Derive the codec of a type.

    Raises:
        TypeError: the type has no JSON form.
    """
    base = _derive(hint)
    adapter = _ADAPTERS.get(hint)
    if adapter is None:
        return base
    return _Codec(lambda value: adapter.encode(base.encode(value)), lambda data: base.decode(adapter.decode(data)))


def _derive(hint: Any) -> _Codec:
    """Build the JSON codec for a type hint by its kind, or raise `TypeError` if it has no JSON form."""
    origin = get_origin(hint)
    arguments = get_args(hint)
    if hint in (str, int, float, bool, Any):
        return _Codec(_identity, _identity)
    if origin in (Union, UnionType):
        return _union_codec(arguments)
    if origin is frozenset or (origin is tuple and arguments[1:] == (...,)):
        return _collection_codec(origin, _codec(arguments[0]))
    if origin is Mapping:
        return _mapping_codec(arguments[0], _codec(arguments[1]))
    if isinstance(hint, type) and issubclass(hint, Enum):
        return _Codec(lambda member: member.value, hint)
    if isinstance(hint, type) and is_dataclass(hint):
        return _dataclass_codec(hint)
    raise TypeError(f"the journal has no encoding for {hint}")


def _identity(value: Any) -> Any:
    """Return the value unchanged."""
    return value


def _collection_codec(container: Any, item: _Codec) -> _Codec:
    """Build a codec between a tuple or frozenset and a JSON list. A set is written in sorted order."""
    order = sorted if container is frozenset else list
    return _Codec(lambda items: order(map(item.encode, items)), lambda data: container(map(item.decode, data)))


def _mapping_codec(key_type: Any, item: _Codec) -> _Codec:
    """Build a codec between a mapping with text or enum keys and a JSON object. Unknown enum keys are skipped."""
    if key_type is not str and not (issubclass(key_type, Enum) and issubclass(key_type, str)):
        raise TypeError(f"JSON keys must be text, not {key_type}")
    key = _codec(key_type)
    valid_keys = None if key_type is str else {member.value for member in key_type}

    def decode(data: Json) -> Mapping[Any, Any]:
        names = (name for name in data if valid_keys is None or name in valid_keys)
        return MappingProxyType({key.decode(name): item.decode(data[name]) for name in names})

    return _Codec(lambda mapping: {key.encode(name): item.encode(value) for name, value in mapping.items()}, decode)


def _dataclass_codec(kind: Any) -> _Codec:
    """Build a codec between a dataclass and a JSON object, omitting most fields that are at their default."""
    hints = get_type_hints(kind)
    columns = []
    for field in fields(kind):
        key = _JSON_NAMES.get(kind, {}).get(field.name, field.name)
        omitted_at = MISSING if key in ALWAYS_WRITTEN.get(kind, ()) else _default(field)
        columns.append((field.name, key, _codec(hints[field.name]), omitted_at))

    def encode(instance: Any) -> Json:
        return {
            key: codec.encode(value)
            for name, key, codec, omitted_at in columns
            for value in [getattr(instance, name)]
            if omitted_at is MISSING or value != omitted_at
        }

    def decode(data: Json) -> Any:
        return kind(**{name: codec.decode(data[key]) for name, key, codec, _ in columns if key in data})

    return _Codec(encode, decode)


def _default(field: Field[Any]) -> Any:
    """Return a dataclass field's default value, or `MISSING` if it has none."""
    return field.default if field.default_factory is MISSING else field.default_factory()


def _union_codec(members: tuple[Any, ...]) -> _Codec:
    """Build the codec for a union type: a reading, a sample, or an optional value."""
    if NotAsked in members:
        (known,) = (member for member in members if get_origin(member) is Known)
        return _reading_codec(_codec(get_args(known)[0]))
    if set(members) == set(get_args(Sample)):
        return _tagged_codec(members)
    present = tuple(member for member in members if member is not NoneType)
    if present == members:
        raise TypeError(f"the journal has no encoding for a union of {members}")
    inner = _codec(present[0]) if len(present) == 1 else _union_codec(present)
    return _Codec(
        lambda value: None if value is None else inner.encode(value),
        lambda data: None if data is None else inner.decode(data),
    )


def _tagged_codec(members: tuple[Any, ...]) -> _Codec:
    """Build a codec for a union of dataclasses, which names the member in the JSON field `is`."""
    tags = {member: member.__name__.lower() for member in members}
    codecs = {tag: _codec(member) for member, tag in tags.items()}

    def encode(value: Any) -> Json:
        tag = tags[type(value)]
        return {"is": tag, **codecs[tag].encode(value)}

    return _Codec(encode, lambda data: codecs[data["is"]].decode(data))


def _reading_codec(answer: _Codec) -> _Codec:
    """Build a codec for a reading: its value, `absent`, `unknown` with a reason, or null if it was not requested."""

    def encode(reading: Any) -> Any:
        if isinstance(reading, Known):
            return {"absent": True} if reading.value is None else answer.encode(reading.value)
        return {"unknown": reading.reason} if isinstance(reading, Unknown) else None

    def decode(data: Any) -> Any:
        match data:
            case None:
                return NotAsked()
            case {"unknown": str(reason)}:
                return Unknown(reason)
            case {"absent": True}:
                return Known(None)
            case _:
                return Known(answer.decode(data))

    return _Codec(encode, decode)


def _flatten_hpa(data: Json) -> Json:
    """Convert an encoded HPA to the journal's layout, with its spec at the top level and `target` as `Kind/name`."""
    spec = data.pop("spec")
    return {"target": f"{spec.pop('target_kind')}/{spec.pop('target_name')}", **spec, **data}


def _nest_hpa(data: Json) -> Json:
    """Convert an HPA from the journal's flat layout back to the one with a nested `spec`."""
    kind, _, name = data["target"].partition("/")
    return {**data, "spec": {**data, "target_kind": kind, "target_name": name}}


def _complete_due_work(data: Json) -> Json:
    """Add the defaults of the other deferred-work fields to an encoded queue that has one of them."""
    if not data.keys() & set(_DUE_WORK):
        return data
    return {
        **data,
        "due": data.get("due", []),
        "due_starts": data.get("due_starts", 0),
        "takes": data.get("takes", 0.0),
    }


_ADAPTERS: Mapping[Any, _Codec] = {
    HpaView: _Codec(_flatten_hpa, _nest_hpa),
    QueueView: _Codec(_complete_due_work, _identity),
    tuple[Instance, ...]: _Codec(
        lambda rows: {row.pop("name"): row for row in rows},
        lambda by_name: [{**row, "name": name} for name, row in by_name.items()],
    ),
    tuple[ResourceTarget, ...]: _Codec(
        lambda rows: {row["name"]: row["percent"] for row in rows},
        lambda by_name: [{"name": name, "percent": percent} for name, percent in by_name.items()],
    ),
}
"""Reshape the derived JSON of a type into its published layout, and back."""
