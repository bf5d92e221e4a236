"""Detection of jobs that a program has abandoned, although a local variable still references them.

    while True:
        for job in queue.take(wait_seconds=1):
            try:
                queue.complete(job, answer(job.payload))
            except Exception:
                log.exception("no answer")

After an exception, this job is never settled, but `job` keeps it alive until the next one arrives. With a limit of one,
that never happens. So a job counts as leaked if its only reference is in a frame that is waiting for more work.
"""

import sys
from collections.abc import Callable, Iterable
from types import FrameType
from weakref import ref

from trimtab.queue.job import Job

MAX_CALLER_DEPTH = 3
"""Stack frames to inspect. More find leaks behind more wrappers, and risk more false positives."""

type JobRef = Callable[[], Job | None]


def find_leaked_jobs(job_refs: Iterable[JobRef], waiting_frame: FrameType) -> list[Job]:
    """Return the jobs whose only reference is a local variable of the frame that waits for work, or of its callers."""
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
    """Return the interpreter's reference count of the job behind a weak reference."""
    job = job_ref()
    return sys.getrefcount(job)


def _measure_single_reference() -> int:
    """Measure what `_reference_count` returns on this interpreter for a job that one variable references."""
    job = Job(b"", b"")
    return _reference_count(ref(job))


_SINGLE_REFERENCE_COUNT = _measure_single_reference()


def _local_variable_ids(waiting_frame: FrameType) -> set[int]:
    """Return the `id()` of every local variable's value in a frame and its nearest callers."""
    ids: set[int] = set()
    frame: FrameType | None = waiting_frame
    for _ in range(MAX_CALLER_DEPTH):
        if frame is None:
            break
        ids.update(map(id, frame.f_locals.values()))
        frame = frame.f_back
    return ids
