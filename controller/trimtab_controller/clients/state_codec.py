"""Serialization of a policy's state as the JSON document that the leader stores in Redis.

The format follows from the dataclasses in `model/state.py`.
"""

import json
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import reduce
from operator import getitem
from types import MappingProxyType
from typing import Any, ClassVar, Literal

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_core import from_json

from trimtab_controller.clients.state_migration import migrate_document
from trimtab_controller.model.state import PolicyState

MAX_BYTES = 2 << 20
"""Size limit of a state document, about 10,000 instances. Larger ones are neither written nor read."""


@dataclass(frozen=True, slots=True)
class StateDocument:
    """The stored form of a policy's state.

    A reader discards a document with another `v`, so changes that have a migration raise `PolicyState.version` instead.
    Unknown fields are dropped, so that a rollback keeps the others. Invalid parts of the scaling state are reset.
    """

    v: Literal[1]
    policy: str
    memory: PolicyState

    __pydantic_config__: ClassVar[ConfigDict] = ConfigDict(strict=True, allow_inf_nan=False, extra="forbid")


_DOCUMENT = TypeAdapter(StateDocument)


def encode_state(policy: str, memory: PolicyState) -> str:
    """Serialize a policy's state as JSON; return an empty string if it is too large or cannot be serialized."""
    # pydantic serializes read-only mappings only through `fallback`, which is four times slower than a dict.
    values = {field.name: getattr(memory, field.name) for field in fields(memory)}
    plain: dict[str, Any] = {name: dict(value) for name, value in values.items() if isinstance(value, MappingProxyType)}
    try:
        text = _DOCUMENT.dump_json(
            StateDocument(1, policy, replace(memory, **plain)),
            by_alias=True,
            fallback=dict,
            warnings=False,
        )
    except ValueError:
        return ""
    return text.decode() if len(text) <= MAX_BYTES else ""


def decode_state(text: str, policy: str, at: float) -> PolicyState | None:
    """Parse a stored state; return None if it is invalid, of another version or policy, or newer than `at`."""
    try:
        document = _parse(migrate_document(text))
    except ValueError, KeyError:  # a ValidationError is a ValueError
        return None
    state = document.memory
    return state if document.policy == policy and state.at is not None and state.at <= at else None


def _parse(text: str) -> StateDocument:
    """Parse a document, without what this release cannot read."""
    try:
        return _DOCUMENT.validate_json(text)
    except ValidationError as error:
        return _DOCUMENT.validate_json(_drop_unreadable_fields(text, error))


def _drop_unreadable_fields(text: str, error: ValidationError) -> str:
    """Return the document without its unknown fields, and without the invalid fields of `memory.replicas`.

    Raises `KeyError` if anything else is invalid.
    """
    raw = from_json(text)
    for detail in error.errors():
        path = detail["loc"]
        if detail["type"] == "unexpected_keyword_argument":
            with suppress(KeyError):  # it was in a part that has been reset
                del reduce(getitem, path[:-1], raw)[path[-1]]
        elif path[:2] == ("memory", "replicas") and len(path) > 2:
            raw["memory"]["replicas"].pop(path[2], None)
        else:
            raise KeyError(path)
    return json.dumps(raw)
