"""The real brokers of a `TaskFleet`. Each can wait until it shows what the workers have done."""

import base64
import json
from collections import Counter

from support.eventually import eventually


class RedisBroker:
    """The controller's own Redis, which shows every change at once."""

    def __init__(self, server):
        self.url = server.url
        self.backlog_fields = {}
        self._server = server

    def wait_until_current(self, workers, tasks, consumers):
        """Wait until each Celery worker has reported the tasks that it runs, and has acknowledged those that ended."""
        if workers.kind != "celery":
            return
        with self._server.client() as client:
            if workers.prefetch is not None:
                unfinished = len(tasks.unfinished())
                held = min(unfinished, workers.prefetch * len(consumers))
                eventually(lambda: (client.hlen("unacked"), client.llen(workers.queue)) == (held, unfinished - held))
            _wait_for_heartbeats(client, tasks, consumers)


def _wait_for_heartbeats(client, tasks, consumers):
    """Wait until each consumer has published a new heartbeat with its number of running tasks."""
    silent_pods = set(consumers)
    with client.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe("/0.celeryev/worker.heartbeat")

        def have_all_reported():
            if message := subscription.get_message(timeout=1.0):
                event = json.loads(base64.b64decode(json.loads(message["data"])["body"]))
                pod = event["hostname"].removeprefix("celery@")
                if event["active"] == Counter(tasks.running().values())[pod]:
                    silent_pods.discard(pod)
            return not silent_pods

        if silent_pods:
            eventually(have_all_reported, every_seconds=0.0, describe=lambda: f"no heartbeat of {silent_pods}")


class RabbitMqBroker:
    """A virtual host of RabbitMQ, whose statistics follow the messages with a delay."""

    def __init__(self, virtual_host, folder):
        url_file = folder / "management-url"
        url_file.write_text(virtual_host.management_url)
        self.url = virtual_host.url
        self.backlog_fields = {"broker": "rabbitmq", "urlFile": str(url_file)}
        self._virtual_host = virtual_host

    def wait_until_current(self, workers, tasks, consumers):
        """Wait until the consumers hold all the tasks that they can, and the statistics show that."""
        unfinished = len(tasks.unfinished())
        held = min(unfinished, workers.prefetch * len(consumers))
        expected = (len(consumers), unfinished - held, held, tasks.count - unfinished)
        eventually(
            lambda: self._count(workers.queue) == expected,
            describe=lambda: (
                f"consumers, ready, held and acknowledged are {self._count(workers.queue)}, not {expected}"
            ),
        )
        if workers.kind == "dramatiq":
            eventually(lambda: "messages_ready" in self._virtual_host.read_queue(f"{workers.queue}.DQ"))

    def _count(self, name):
        queue = self._virtual_host.read_queue(name)
        acknowledged = queue.get("message_stats", {}).get("ack", 0)
        return *map(queue.get, ("consumers", "messages_ready", "messages_unacknowledged")), acknowledged
