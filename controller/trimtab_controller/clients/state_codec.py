"""Serialization of a policy's state as the JSON document that the leader stores in Redis.

The format follows from the dataclasses in `model/state.py`.
"""

from __future__ import annotations

import json
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from functools import reduce
from operator import getitem
from types import MappingProxyType
from typing import Any, ClassVar, Literal

from pydantic import ConfigDict, TypeAdapter, ValidationError
from pydantic_core import from_json

from trimtab_controller.model.state import PolicyState

MAX_BYTES = 2 << 20
"""Size limit of a state document, about 10,000 instances. Larger ones are neither written nor read."""


@dataclass(frozen=True, slots=True)
class StateDocument:
    """The stored form of a policy's state.

    `v` increases only if a field changes its meaning; removed and retyped fields are detected by validation. Unknown
    fields are dropped, so that a rollback keeps the others. Invalid parts of the learned scaling state are reset.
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
    # Releases up to 0.9 drop a state with an unknown field. So newer speeds are marked by omitting an unused one.
    omitted = None if memory.has_legacy_speeds else {"memory": {"concurrency": {"start"}}}
    try:
        text = _DOCUMENT.dump_json(
            StateDocument(1, policy, replace(memory, **plain)),
            exclude=omitted,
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
        document = _DOCUMENT.validate_json(text)
    except ValidationError:
        try:
            document = _decode_other_release(text)
        except (ValueError, KeyError):  # a ValidationError is a ValueError
            return None
    has_legacy_speeds = "start" in from_json(text)["memory"].get("concurrency", {})
    state = replace(document.memory, has_legacy_speeds=has_legacy_speeds)
    return state if document.policy == policy and state.at is not None and state.at <= at else None


def _decode_other_release(text: str) -> StateDocument:
    """Parse a document after migrating its scaling state, and dropping what this release cannot read."""
    raw = from_json(text)
    with suppress(TypeError, KeyError, AttributeError, ArithmeticError):  # validation rejects what is left
        _migrate_capacity(raw["memory"]["replicas"])
        _forget_utilisation(raw["memory"]["replicas"])
    text = json.dumps(raw)
    try:
        return _DOCUMENT.validate_json(text)
    except ValidationError as error:
        return _DOCUMENT.validate_json(_drop_unreadable_fields(text, error))


def _migrate_capacity(replicas: dict[str, Any]) -> None:
    """Convert the capacity of releases up to 0.4 from output tokens to requests, which become the reference."""
    (replicas.get("hit_rate") or {}).pop("learned", None)
    old = replicas.pop("target", None)
    if not old or not old["held"]:
        return
    capacity = min(old["held"], old["cliff"] or old["held"]) / old["length"]
    is_measured = old.get("has_saturated", False)
    replicas["load"] = {"at": old["at"], "usual_errors": old.get("errors", 0.0)}
    replicas["capacity"] = {
        "at": old["at"],
        "capacity": capacity,
        "sustained": capacity,
        "highest_served": capacity,
        "ceiling": capacity if is_measured else None,
        "violated_at": old["at"] if is_measured else None,
        "revision": old.get("revision"),
    }


def _forget_utilisation(replicas: dict[str, Any]) -> None:
    """Take back what release 0.5 concluded from CPU or GPU utilisation, and keep what replicas were seen to serve."""
    had_utilisation = (replicas.get("load") or {}).pop("utilisation", 0.0)
    capacity = replicas.get("capacity")
    if capacity is None:
        return
    capacity.pop("proven", None)
    if had_utilisation:
        served = max(capacity["highest_served"], capacity["sustained"])
        capacity |= {"capacity": served or capacity["capacity"], "highest_served": served, "ceiling": None}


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
