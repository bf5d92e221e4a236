"""A Dramatiq actor with the default settings."""

import os

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from task import work

dramatiq.set_broker(RedisBroker(url=os.environ["REDIS_URL"]))
actor = dramatiq.actor(work)


def submit(number: int, seconds: float | None) -> None:
    """Enqueue a task."""
    actor.send(number, seconds)
