"""RQ's default queue."""

import os

from redis import Redis
from rq import Queue
from task import work

queue = Queue(connection=Redis.from_url(os.environ["BROKER_URL"]))


def submit(number: int, seconds: float | None) -> None:
    """Enqueue a task, which a slow machine may hold for longer than the default timeout."""
    queue.enqueue(work, number, seconds, job_timeout="1h")
