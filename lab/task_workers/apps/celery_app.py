"""A Celery app with the default settings."""

import os
from typing import Any

from celery import Celery, signals
from task import work

app = Celery(broker=os.environ["BROKER_URL"])
celery_task = app.task(name="work")(work)


@signals.worker_init.connect
def set_heartbeat_interval(sender: Any, **_: Any) -> None:
    """Apply `HEARTBEAT_SECONDS`. A test waits for a heartbeat in each tick, and the flag takes only whole seconds."""
    if seconds := os.environ.get("HEARTBEAT_SECONDS"):
        sender.options["heartbeat_interval"] = float(seconds)


def submit(number: int, seconds: float | None, **options: Any) -> None:
    """Enqueue a task, with options such as `priority` and `countdown`."""
    celery_task.apply_async((number, seconds), **options)
