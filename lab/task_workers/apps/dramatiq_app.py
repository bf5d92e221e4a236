"""A Dramatiq actor with the default settings."""

import os

import dramatiq
from dramatiq.brokers.rabbitmq import RabbitmqBroker
from dramatiq.brokers.redis import RedisBroker
from task import work

URL = os.environ["BROKER_URL"]

dramatiq.set_broker(RabbitmqBroker(url=URL, confirm_delivery=True) if URL.startswith("amqp") else RedisBroker(url=URL))
actor = dramatiq.actor(work)


def submit(number: int, seconds: float | None) -> None:
    """Enqueue a task."""
    actor.send(number, seconds)
