"""Lets another thread read the gateway's state, which only the event loop may touch."""

import asyncio
from collections.abc import Iterator
from concurrent.futures import Future

TIMEOUT_SECONDS = 8.0
"""How long a reader waits for a busy event loop. Prometheus gives up after 10 s, without learning the reason."""


def read_on_loop[T](loop: asyncio.AbstractEventLoop, generator: Iterator[T]) -> list[T]:
    """Run a generator on the event loop, and return its items, which must not refer to state that changes.

    The loop handles requests between two items, so a large fleet does not hold them up.

    Raises:
        TimeoutError: the loop is blocked, or has stopped.
    """
    result: Future[list[T]] = Future()
    items: list[T] = []

    def read_next() -> None:
        """Take one item, unless the reader has given up."""
        if result.cancelled():
            return
        try:
            items.append(next(generator))
        except StopIteration:
            if result.set_running_or_notify_cancel():
                result.set_result(items)
        except Exception as error:  # noqa: BLE001 - raised again in the reader's thread
            if result.set_running_or_notify_cancel():
                result.set_exception(error)
        else:
            loop.call_soon(read_next)

    try:
        loop.call_soon_threadsafe(read_next)
    except RuntimeError as error:
        raise TimeoutError("the event loop is closed") from error
    try:
        return result.result(TIMEOUT_SECONDS)
    finally:
        result.cancel()
