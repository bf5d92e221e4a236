"""The signals that stop a worker. A forked child gets the handlers that it would have had without the worker."""

import asyncio
import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

SIGNALS = (signal.SIGTERM, signal.SIGINT)

_workers: list[tuple[Callable[[], object], bool]] = []
"""How to stop each running worker, and whether it shares the signals with the application."""
_previous_handlers: dict[signal.Signals, Any] = {}
"""The signal handlers that were installed before the first worker started."""
_forking = threading.local()


@contextlib.contextmanager
def stopped_by_signals(stop: Callable[[], object], enabled: bool, *, shared: bool = False) -> Iterator[None]:
    """Call `stop` on SIGTERM or SIGINT during the block. This does nothing outside the main thread.

    Args:
        shared: whether the application's own handlers are still called.
    """
    if not enabled or threading.current_thread() is not threading.main_thread():
        yield
        return
    worker = (stop, shared)
    if not _workers:
        _previous_handlers.update({number: signal.getsignal(number) for number in SIGNALS})
    _workers.append(worker)
    if len(_workers) == 1:
        for number in SIGNALS:
            signal.signal(number, _on_signal)
    try:
        yield
    finally:
        if worker in _workers:  # not in a forked child
            _workers.remove(worker)
        if not _workers:
            for number, previous in _previous_handlers.items():
                if signal.getsignal(number) is _on_signal:
                    signal.signal(number, previous or signal.SIG_DFL)


def _on_signal(number: int, frame: FrameType | None) -> None:
    """Tell all workers to stop, and forward the signal to the application's previous handler if they share it."""
    for stop, _ in _workers:
        stop()
    previous = _previous_handlers[signal.Signals(number)]
    # For SIGINT, Python's own handler and that of asyncio.run would cut the workers off.
    is_own_handler = callable(previous) and previous is not signal.default_int_handler and not _is_runners(previous)
    if is_own_handler and all(shared for _, shared in _workers):
        previous(number, frame)


def _is_runners(handler: Any) -> bool:
    """Return whether a signal handler is the one that `asyncio.run` installs."""
    return isinstance(getattr(getattr(handler, "func", None), "__self__", None), asyncio.Runner)


def _block_signals() -> None:
    """Hold back the signals during a fork, so that a child that is terminated at once cannot miss its signal."""
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS) if _workers else None


def _unblock_signals() -> None:
    """Deliver the signals that were held back during a fork."""
    if getattr(_forking, "mask", None) is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _restore_handlers_in_child() -> None:
    """Undo the workers' signal handling in a forked child, where they do not run."""
    if _workers:
        _workers.clear()
        signal.set_wakeup_fd(-1)  # otherwise the parent's event loop would receive the child's signals
        for number, previous in _previous_handlers.items():
            current = signal.getsignal(number)  # the application may have replaced the worker's
            handler = previous if current is _on_signal else current
            signal.signal(number, _handler_for_child(number, handler))
    _unblock_signals()


def _handler_for_child(number: int, handler: Any) -> Any:
    """Return a signal's handler, or Python's default if it relies on an event loop, which a child does not run."""
    library = str(getattr(handler, "__module__", "")).partition(".")[0]
    is_loops = library in ("asyncio", "uvloop") or isinstance(
        getattr(handler, "__self__", None), asyncio.AbstractEventLoop
    )
    if handler is not None and not is_loops and not _is_runners(handler):
        return handler
    return signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_restore_handlers_in_child
    )
