"""A reader of one backlog, and tasks in the formats of Celery 5.7 and Dramatiq 2.2."""

import contextlib
import json
import uuid
from base64 import b64encode
from datetime import UTC, datetime

from support.eventually import PATIENCE_SECONDS

from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.clients.redis import connect
from trimtab_controller.observe.backlog import BacklogReader

START = 1_800_000_000.0
TICK_SECONDS = 15.0
SEPARATOR = "\x06\x16"
URGENT = f"celery{SEPARATOR}3"
HEARTBEATS = "/0.celeryev/worker.heartbeat"
ONLINE = "/0.celeryev/worker.online"


def backlog_policy(backlog, *, sleeps=False, name="workers"):
    scaling = {"scaleTargetRef": {"name": "workers"}} | ({"minReplicas": 0, "idleAfter": "5m"} if sleeps else {})
    spec = {"backlog": backlog, "slo": {"latency": "1m"}, "scaling": scaling}
    metadata = {"name": name, "namespace": "models"}
    return LoadPolicy.model_validate(
        {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    )


class Ticks:
    """Reads a policy's backlog. The first reading is at `START`."""

    def __init__(self, reader, policy):
        self.reader = reader
        self.policy = policy
        self.at = None

    def read(self, after=TICK_SECONDS):
        self.at = START if self.at is None else self.at + after
        self.reader.start([self.policy], self.at)
        return self.reader.results([self.policy], Deadline.after(PATIENCE_SECONDS))[self.policy.key]

    def view(self, after=TICK_SECONDS):
        queue = self.read(after)
        assert queue.problem is None
        return queue.backlog

    def running(self, after=TICK_SECONDS):
        """The running tasks by worker, as its heartbeat gives them."""
        heartbeats = self.read(after).workers.heartbeats
        return None if heartbeats is None else {worker: report.running for worker, report in heartbeats.items()}

    def flow(self):
        """The arrivals and the departures."""
        view = self.view()
        return view.arrived, view.flow and view.flow.departed


@contextlib.contextmanager
def reading(url, backlog, *, sleeps=False, text=True, watches=True):
    settings = Settings(redis_url=url, redis_timeout_seconds=PATIENCE_SECONDS)
    with (
        connect(settings, text=text) as client,
        contextlib.closing(BacklogReader(settings, client, watches=watches)) as reader,
    ):
        yield Ticks(reader, backlog_policy(backlog, sleeps=sleeps))


def ids(count):
    return [uuid.uuid4().hex for _ in range(count)]


def celery_task(due_at=None, zone=UTC, *, queue="celery", priority=0):
    eta = due_at and datetime.fromtimestamp(due_at, zone).isoformat()
    properties = {"delivery_info": {"exchange": "", "routing_key": queue}, "priority": priority}
    return json.dumps({"body": "c2VjcmV0", "headers": {"id": uuid.uuid4().hex, "eta": eta}, "properties": properties})


def bind(client, queue, *, exchange=None, key=None, pattern="", separator=SEPARATOR, prefix=""):
    """Declare a Celery queue. By default, its exchange and its routing key have its name."""
    client.sadd(f"{prefix}_kombu.binding.{exchange or queue}", separator.join((key or queue, pattern, queue)))


def prefetch(client, *tasks, queue="celery", exchange="", key="unacked"):
    """Record tasks as a Celery worker does when it takes them, and return their tags. `queue` is the routing key."""
    entries = {uuid.uuid4().hex: json.dumps([json.loads(task), exchange, queue]) for task in tasks}
    client.hset(key, mapping=entries)
    return list(entries)


def delay(client, *due_times, key="dramatiq:default.DQ"):
    """Send Dramatiq messages with a delay. Each also has an argument named `eta`."""
    messages = [{"kwargs": {"eta": 1}, "options": {"eta": int(due_at * 1000)}} for due_at in due_times]
    by_id = {uuid.uuid4().hex: json.dumps(message, separators=(",", ":")) for message in messages}
    client.hset(f"{key}.msgs", mapping=by_id)
    client.rpush(key, *by_id)


def heartbeat(client, worker, active, channel=HEARTBEATS, *, processed=0):
    body = b64encode(json.dumps({"hostname": worker, "active": active, "processed": processed}).encode()).decode()
    client.publish(channel, json.dumps({"body": body}))
    client.ping()  # Redis has then written to the subscribers
