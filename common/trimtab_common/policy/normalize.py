"""Rewrite unambiguous spellings, such as `"10"`, `70%` or `Monday`, into the form that the strict schema expects.

Conversions follow the schema's types, so they cover every field of a type. A value that is already valid or that is
ambiguous stays as written, and validation reports the latter. `quantity.py` parses durations and ratios.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import Enum
from functools import cache
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic import BaseModel

from trimtab_common.policy.calendar import canonical_date, canonical_time, canonical_zone, expand_days
from trimtab_common.policy.gpu_pool import GpuPool, GpuPoolMembership
from trimtab_common.policy.presets import preset_names
from trimtab_common.policy.quantity import PERCENT_POINTS
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.policy.yaml import Document, Path
from trimtab_common.signals import Signal

INTEGER_TEXT = r"[-+]?(0|[1-9][0-9]{0,17})(\.0+)?"
"""Leading zeros are excluded, because YAML 1.1 reads `012` as octal."""
BOOLEANS: Mapping[str, bool] = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}


@dataclass(frozen=True, slots=True)
class _Alternative:
    """One member of a field's union type, with the `Annotated` metadata that applies to it."""

    type: Any
    metadata: tuple[object, ...]


def normalize(document: Document) -> Document:
    """Return the document with its values in canonical form."""
    model = GpuPool if is_gpu_pool(document) else LoadPolicy
    value = _convert(document.value, (_Alternative(model, ()),), (), document)
    _drop_blank_signals(value, document)
    return replace(document, value=value)


def _drop_blank_signals(value: Any, document: Document) -> None:
    """Remove the signals that have no value, so that the preset's queries apply. Only `null` disables a signal."""
    match value:
        case {"spec": {"signals": dict() as signals}}:
            for signal in Signal:
                if ("spec", "signals", signal.value) in document.empty and len(signals) > 1:
                    signals.pop(signal.value, None)


def is_gpu_pool(document: Document) -> bool:
    """Return whether a document is meant as a GPU pool. A misspelled kind counts, to get a pool's error messages."""
    kind = document.value.get("kind") if isinstance(document.value, dict) else None
    return isinstance(kind, str) and ("gpu" in kind.lower() or "pool" in kind.lower().removeprefix("inferencepool"))


def _alternatives(annotation: Any, metadata: tuple[object, ...] = ()) -> Iterator[_Alternative]:
    """Flatten a type annotation into its non-null union members, each with its `Annotated` metadata."""
    origin = get_origin(annotation)
    if origin is Annotated:
        inner, *extra = get_args(annotation)
        yield from _alternatives(inner, (*metadata, *extra))
    elif origin in (Union, UnionType):
        for member in get_args(annotation):
            yield from _alternatives(member, metadata)
    elif annotation is not type(None):
        yield _Alternative(annotation, metadata)


@cache
def _field_types(model: type[BaseModel]) -> Mapping[str, tuple[_Alternative, ...]]:
    """Return the possible types of each field of a pydantic model, by the field's name in YAML."""
    return {
        field.alias or name: tuple(_alternatives(field.annotation, tuple(field.metadata)))
        for name, field in model.model_fields.items()
    }


def _convert(value: Any, alternatives: Iterable[_Alternative], path: Path, document: Document) -> Any:
    """Recursively normalize a raw value according to the first of the field's types that fits its shape."""
    if value is None:
        return None
    for alternative in alternatives:
        expected = alternative.type
        if get_origin(expected) is list:
            return _convert_list(value, get_args(expected)[0], path, document)
        if get_origin(expected) is dict:
            if isinstance(value, dict):  # label values are text, whatever they look like
                return {key: document.literals.get((*path, key), item) for key, item in value.items()}
        elif isinstance(expected, type) and issubclass(expected, BaseModel):
            if expected is GpuPoolMembership and not isinstance(value, dict | list | bool):
                value = {"name": document.literals.get(path, value)}  # the short form
            if isinstance(value, dict):
                fields = _field_types(expected)
                return {key: _convert(item, fields.get(key, ()), (*path, key), document) for key, item in value.items()}
        elif not isinstance(value, dict | list):
            return _convert_scalar(value, alternative, path, document)
    return value


def _convert_list(value: Any, item_type: Any, path: Path, document: Document) -> Any:
    """Normalize a list field: wrap a single string in a list, expand day ranges and names, and normalize each item."""
    items = [value] if isinstance(value, str) else value
    if not isinstance(items, list):
        return value
    if path[-1] == "days":
        expanded = [expand_days(item) if isinstance(item, str) else None for item in items]
        if all(expanded):
            return [day for days in expanded for day in days or ()]
    if path[-1] in {"models", "namespaces"} and isinstance(value, str):
        items = [name.strip() for name in value.split(",")]
    if path[-1] == "between" and items is not value:
        return value  # one value is not a range
    alternatives = tuple(_alternatives(item_type))
    return [_convert(item, alternatives, (*path, index), document) for index, item in enumerate(items)]


def _convert_scalar(value: Any, alternative: _Alternative, path: Path, document: Document) -> Any:
    """Normalize a scalar to the expected integer, boolean, choice or text; leave it unchanged if ambiguous."""
    expected = alternative.type
    if expected is int:
        return _to_integer(value, is_percent=PERCENT_POINTS in alternative.metadata)
    if not isinstance(value, str):
        # `name: 2026` is a name, but `queue: false` is more likely an attempt to disable something.
        is_number_as_text = expected is str and not isinstance(value, bool)
        return document.literals.get(path, value) if is_number_as_text else value
    if expected is bool:
        return BOOLEANS.get(value.strip().lower(), value)
    if get_origin(expected) is Literal:
        return _match_choice(value, get_args(expected))
    if isinstance(expected, type) and issubclass(expected, Enum):
        return _match_choice(value, [member.value for member in expected])
    return _canonical_text(value, path)


def _to_integer(value: Any, *, is_percent: bool) -> Any:
    """Convert `"10"`, `10.0` or, for a percentage field, `70%` to an integer; return anything else unchanged."""
    if not isinstance(value, str | float):
        return value
    text = str(value).strip()
    if is_percent and text.endswith("%"):
        text = text.removesuffix("%").rstrip()
    elif is_percent and text.startswith("1."):
        return value  # 1.0 may be a ratio that means 100%
    return int(text.partition(".")[0]) if re.fullmatch(INTEGER_TEXT, text) else value


def _match_choice(text: str, choices: Iterable[str]) -> str:
    """Return the choice that equals the text ignoring case and surrounding spaces, or else the text unchanged."""
    wanted = text.strip().lower()
    return next((choice for choice in choices if choice.lower() == wanted), text)


def _canonical_text(text: str, path: Path) -> str:
    """Normalize a preset name or a schedule's time, zone or date, depending on the path; leave other text unchanged."""
    match path:
        case (*_, "signals", "preset"):
            return _match_choice(text, preset_names())
        case (*_, "schedules", int(), "from" | "to"):
            return canonical_time(text)
        case (*_, "schedules", int(), "timezone"):
            return canonical_zone(text)
        case ("spec", "resource"):
            return text.removeprefix("requests.").removeprefix("limits.")  # as a ResourceQuota spells it
        case (*_, "dates", int()):
            return canonical_date(text)
        case _:
            return text
