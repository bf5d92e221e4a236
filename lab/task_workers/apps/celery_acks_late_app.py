"""A Celery app that acknowledges a task at its end, and holds no more tasks than it runs."""

from celery_app import app, submit

__all__ = ["app", "submit"]

app.conf.update(task_acks_late=True, worker_prefetch_multiplier=1)
