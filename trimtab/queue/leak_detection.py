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

MAX_CALLER_DEPTH = 3
"""The program may ask through a function or two of its own."""

JobRef = Callable[[], Job | None]


def find_leaked_jobs(job_refs: Iterable[JobRef], waiting_frame: FrameType) -> list[Job]:
    """The jobs to which nothing refers but a variable of the frame that waits for more, or of one that called it."""
    singly_referenced = [
        job_ref
        for job_ref in job_refs
        if isinstance(job_ref, ref) and _reference_count(job_ref) == _SINGLE_REFERENCE_COUNT
    ]
    if not singly_referenced:
        return []
    local_ids = _local_variable_ids(waiting_frame)
    return [job for job_ref in singly_referenced if (job := job_ref()) is not None and id(job) in local_ids]


def _reference_count(job_ref: JobRef) -> int:
    job = job_ref()
    return sys.getrefcount(job)


def _measure_single_reference() -> int:
    job = Job(b"", b"")
    return _reference_count(ref(job))


_SINGLE_REFERENCE_COUNT = _measure_single_reference()


def _local_variable_ids(waiting_frame: FrameType) -> set[int]:
    ids: set[int] = set()
    frame: FrameType | None = waiting_frame
    for _ in range(MAX_CALLER_DEPTH):
        if frame is None:
            break
        names = frame.f_locals
        ids.update(map(id, names.values()))
        if type(names) is dict and frame.f_code.co_flags & inspect.CO_OPTIMIZED:
            names.clear()  # before Python 3.13 it is a copy, which would keep all of that for as long as the frame lives
        frame = frame.f_back
    return ids
