"""Pickling for objects with threads and connections, which are constructed again in the receiving process."""

from collections.abc import Callable
from functools import partial
from typing import Any, Self


class PickledByArguments:
    """A base class whose instances are pickled as their constructor call, not as their state."""

    _constructor_call: Callable[[], Self]

    def __new__(cls, *args: Any, **options: Any) -> Self:
        """Create the instance and remember its constructor arguments."""
        instance = super().__new__(cls)
        instance._constructor_call = partial(cls, *args, **options)
        return instance

    def __reduce__(self) -> tuple[Callable[[], Self], tuple[()]]:
        """Pickle the constructor call, so that unpickling creates a fresh instance with the same settings."""
        return self._constructor_call, ()
