"""What goes to another process is made anew there: its threads and connections stay behind."""

from __future__ import annotations

from functools import partial
from typing import Any, Self


class PickledByArguments:
    """Pickles as the call that made it."""

    _constructor_call: partial[Self]

    def __new__(cls, *args: Any, **options: Any) -> Self:
        """Keep how it was made."""
        instance = super().__new__(cls)
        instance._constructor_call = partial(cls, *args, **options)
        return instance

    def __reduce__(self) -> tuple[partial[Self], tuple[()]]:
        """One of its own, with the same settings."""
        return self._constructor_call, ()
