"""Dataclasses that are never changed once made. mypy checks that, not Python: a frozen one takes four times as long to make."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeVar, cast, dataclass_transform

__all__ = ["immutable", "replace"]
T = TypeVar("T")
_VALUES: dict[type, Callable[[Any], tuple[Any, ...]]] = {}
"""By class, a function that reads all fields. It reads `__class__` last, so that a single field gives a tuple too."""


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def immutable(kind: type[T]) -> type[T]:
    """In place of `@dataclass(frozen=True, slots=True)`."""
    made = dataclass(slots=True, unsafe_hash=True)(kind)
    _VALUES[made] = attrgetter(*(one.name for one in fields(cast("Any", made))), "__class__")
    return made


if TYPE_CHECKING:
    from dataclasses import replace
else:

    def replace(value: T, /, **changes: Any) -> T:
        """`dataclasses.replace`, and quicker for these classes."""
        kind = type(value)
        if kind not in _VALUES:
            return dataclasses.replace(value, **changes)
        made = kind(*_VALUES[kind](value)[:-1])
        for name, new in changes.items():
            setattr(made, name, new)
        return made
