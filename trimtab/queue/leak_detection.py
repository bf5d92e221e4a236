"""Has a program forgotten a job, though a variable still names it?

    while True:
        for job in queue.take(wait_seconds=1):
            try:
                queue.complete(job, answer(job.payload))
            except Exception:
                log.exception("no answer")

After an exception nobody ends this job, and yet it lives on as `job` until the next one comes. With a limit of one, none ever comes. So: while a
frame waits for more work, nobody works on what only this frame names.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterable
from types import FrameType
from weakref import ref

from trimtab.queue.job import Job

DEPTH = 3
"""The program may ask through a function or two of its own."""

Hold = Callable[[], Job | None]


def left_behind(holds: Iterable[Hold], asks: FrameType) -> list[Job]:
    """The jobs to which nothing refers but a variable of the frame that waits for more, or of one that called it."""
    alone = [hold for hold in holds if isinstance(hold, ref) and _references(hold) == _ONE]
    if not alone:
        return []
    named = _named(asks)
    return [job for hold in alone if (job := hold()) is not None and id(job) in named]


def _references(hold: Hold) -> int:
    job = hold()
    return sys.getrefcount(job)


def _count_one() -> int:
    job = Job(b"", b"")
    return _references(ref(job))


_ONE = _count_one()


def _named(asks: FrameType) -> set[int]:
    found: set[int] = set()
    frame: FrameType | None = asks
    for _ in range(DEPTH):
        if frame is None:
            break
        names = frame.f_locals
        found.update(map(id, names.values()))
        if type(names) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            names.clear()  # before Python 3.13 it is a copy, which would keep all of that for as long as the frame lives
        frame = frame.f_back
    return found
