"""Dataclasses that are never changed once made. mypy sees to that: a frozen one takes four times as long to make, and a tick makes a million."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from operator import attrgetter
from typing import TYPE_CHECKING, Any, TypeVar, dataclass_transform

__all__ = ["immutable", "replace"]
T = TypeVar("T")
_VALUES: dict[type, Any] = {}
"""By class, what reads the fields of one, and its class behind them: so it is a tuple also of one field."""


@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def immutable(kind: type[T]) -> type[T]:
    """In place of `@dataclass(frozen=True, slots=True)`."""
    made: Any = dataclass(slots=True, unsafe_hash=True)(kind)
    _VALUES[made] = attrgetter(*(one.name for one in fields(made)), "__class__")
    return made  # type: ignore[no-any-return]


if TYPE_CHECKING:
    from dataclasses import replace
else:

    def replace(value: T, /, **changes: Any) -> T:
        """`dataclasses.replace` for these, in a fifth of the time."""
        kind = type(value)
        made = kind(*_VALUES[kind](value)[:-1])
        for name, new in changes.items():
            setattr(made, name, new)
        return made
