"""A result for which a request's handler waits."""

from collections.abc import Callable, Generator
from typing import Self


class Promise[T]:
    """Like an `asyncio.Future`, except that the handler continues before `set_result` returns.

    Admission relies on that: a request that it releases counts on its engine before the next one is considered.
    """

    __slots__ = ("_on_done", "_result", "is_done")
    _result: T

    def __init__(self) -> None:
        self._on_done: Callable[[Promise[T]], None] | None = None
        self.is_done = False

    def set_result(self, result: T) -> None:
        """Provide the result, and run the handler that waits for it until it waits again."""
        self._result = result
        self.is_done = True
        on_done, self._on_done = self._on_done, None
        if on_done is not None:
            on_done(self)

    def add_done_callback(self, on_done: Callable[[Promise[T]], None]) -> None:
        """Register the one handler that waits."""
        self._on_done = on_done

    def __await__(self) -> Generator[Self, None, T]:
        if not self.is_done:
            yield self
        return self._result
