"""A Celery app with the default settings."""

import os
from typing import Any

from celery import Celery
from task import work

app = Celery(broker=os.environ["REDIS_URL"])
celery_task = app.task(name="work")(work)


def submit(number: int, seconds: float | None, **options: Any) -> None:
    """Enqueue a task, with options such as `priority` and `countdown`."""
    celery_task.apply_async((number, seconds), **options)
