"""What goes to another process is made anew there: its threads and connections stay behind."""

from __future__ import annotations

from functools import partial
from typing import Any, Self


class Remade:
    """Pickles as the call that made it."""

    _remake: partial[Self]

    def __new__(cls, *args: Any, **options: Any) -> Self:
        """Keep how it was made."""
        made = super().__new__(cls)
        made._remake = partial(cls, *args, **options)
        return made

    def __reduce__(self) -> tuple[partial[Self], tuple[()]]:
        """One of its own, with the same settings."""
        return self._remake, ()
