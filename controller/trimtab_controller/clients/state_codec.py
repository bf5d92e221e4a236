"""What is remembered of a policy, as the document in Redis that the leader writes and all replicas and commands read.

The form follows from the dataclasses of `controller/trimtab_controller/model/state.py`; nothing here knows their fields.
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
"""10,000 instances; what is larger is not written, and not read."""


@dataclass(frozen=True, slots=True)
class Document:
    """`v` grows when a field that stays gets another meaning. A field that is gone, or has another type, is found without it.

    What was learned of replicas may change its form from version to version: it then begins anew, and the rest stays.
    """

    v: Literal[1]
    policy: str
    memory: PolicyState

    __pydantic_config__: ClassVar[ConfigDict] = ConfigDict(strict=True, allow_inf_nan=False, extra="forbid")


_DOCUMENT = TypeAdapter(Document)


def as_text(policy: str, memory: PolicyState) -> str:
    """The document; empty when it would be too large, or holds what no document can: that is this policy's trouble alone."""
    # Read-only mappings are none of pydantic's own types: `fallback` takes them all, at four times the price.
    values = {field.name: getattr(memory, field.name) for field in fields(memory)}
    plain: dict[str, Any] = {name: dict(value) for name, value in values.items() if isinstance(value, MappingProxyType)}
    try:
        text = _DOCUMENT.dump_json(Document(1, policy, replace(memory, **plain)), fallback=dict, warnings=False)
    except ValueError:
        return ""
    return text.decode() if len(text) <= MAX_BYTES else ""


def from_text(text: str, policy: str, at: float) -> PolicyState | None:
    """What it says of this policy; None for a document of another version, policy or form, and for one from after `at`."""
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
    """The text without what an earlier or a later version has learned of replicas, in a form of its own: that begins anew."""
    raw = from_json(text)
    for fault in error.errors():
        place = fault["loc"]
        if place[:2] != ("memory", "replicas") or len(place) < 3:
            raise KeyError(place)
        raw["memory"]["replicas"].pop(place[2], None)
    return json.dumps(raw)
