"""Serialization of a policy's state as the JSON document that the leader stores in Redis.

The format follows from the dataclasses in `model/state.py`.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, fields, replace
from types import MappingProxyType
from typing import Any, ClassVar, Literal

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_core import from_json

from trimtab_controller.model.state import PolicyState

MAX_BYTES = 2 << 20
"""Size limit of a state document, about 10,000 instances. Larger ones are neither written nor read."""


@dataclass(frozen=True, slots=True)
class Document:
    """The stored form of a policy's state.

    `v` increases only if a field changes its meaning; removed and retyped fields are detected by validation. Parts of
    the learned scaling state that fail validation are reset, and the rest is kept.
    """

    v: Literal[1]
    policy: str
    memory: PolicyState

    __pydantic_config__: ClassVar[ConfigDict] = ConfigDict(strict=True, allow_inf_nan=False, extra="forbid")


_DOCUMENT = TypeAdapter(Document)


def as_text(policy: str, memory: PolicyState) -> str:
    """Serialize a policy's state as JSON; return an empty string if it is too large or cannot be serialized."""
    # pydantic serializes read-only mappings only through `fallback`, which is four times slower than a dict.
    values = {field.name: getattr(memory, field.name) for field in fields(memory)}
    plain: dict[str, Any] = {name: dict(value) for name, value in values.items() if isinstance(value, MappingProxyType)}
    try:
        text = _DOCUMENT.dump_json(
            Document(1, policy, replace(memory, **plain)), by_alias=True, fallback=dict, warnings=False
        )
    except ValueError:
        return ""
    return text.decode() if len(text) <= MAX_BYTES else ""


def from_text(text: str, policy: str, at: float) -> PolicyState | None:
    """Parse a stored state; return None if it is invalid, of another version or policy, or newer than `at`."""
    try:
        document = _DOCUMENT.validate_json(text)
    except ValidationError as error:
        try:
            document = _DOCUMENT.validate_json(_without_learned(text, error))
        except (ValueError, KeyError):  # a ValidationError is a ValueError
            return None
    remembered = document.memory
    return remembered if document.policy == policy and remembered.at is not None and remembered.at <= at else None


def _without_learned(text: str, error: ValidationError) -> str:
    """Return the document without the fields of `memory.replicas` that failed validation, so that they are reset.

    Raises `KeyError` if anything else is invalid.
    """
    raw = from_json(text)
    for fault in error.errors():
        place = fault["loc"]
        if place[:2] != ("memory", "replicas") or len(place) < 3:
            raise KeyError(place)
        raw["memory"]["replicas"].pop(place[2], None)
    return json.dumps(raw)
