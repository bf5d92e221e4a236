"""Count Celery's running tasks. No key shows them, but each worker publishes their number every two seconds."""

import json
from base64 import b64decode
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import redis as redis_py

from trimtab_controller.clients.redis import translate_redis_error
from trimtab_controller.model.backlog import BacklogView
from trimtab_controller.model.snapshot import Instance
from trimtab_controller.observe.plain_list.broker import Broker, is_refusal, open_connection

MAX_MESSAGES = 20_000
"""The most heartbeats in one reading. More covers larger brokers, but delays the tick."""
VALID_SECONDS = 5.0
"""How long a heartbeat counts after the reading that received it. Longer misses a worker that a task has blocked."""


class HeartbeatListener:
    """A subscription to the heartbeats of all workers of one broker.

    Attributes:
        refusal: why Redis refused the subscription; empty if it did not.
    """

    def __init__(self, broker: Broker, channel: str) -> None:
        self._broker = broker
        self._channel = channel
        self._connection: Any = None
        self._reports: dict[str, tuple[float, int]] = {}
        """By worker, when it was last heard, and its running tasks."""
        self.refusal = ""

    def read(self, at: float) -> dict[str, int]:
        """Return the running tasks of each worker with a recent heartbeat. After a failure, the result is empty."""
        self.refusal = ""
        try:
            if self._connection is None:
                self._subscribe()
            self._receive(at)
        except (redis_py.RedisError, OSError) as error:
            self.close()
            self.refusal = translate_redis_error(error).message if is_refusal(error) else ""
        self._reports = {worker: report for worker, report in self._reports.items() if at - report[0] < VALID_SECONDS}
        return {worker: running for worker, (_, running) in self._reports.items()}

    def close(self) -> None:
        """End the subscription, and forget the reports."""
        if self._connection is not None:
            self._connection.disconnect()
        self._connection = None
        self._reports = {}

    def _subscribe(self) -> None:
        self._connection = open_connection(self._broker.pool_of(self._channel))
        self._connection.send_command("SUBSCRIBE", self._channel)
        self._connection.read_response(push_request=True)

    def _receive(self, at: float) -> None:
        """Take the messages that have arrived. If there are too many, the latest are unknown."""
        for _ in range(MAX_MESSAGES):
            if not self._connection.can_read(0):
                return
            if heartbeat := _parse(self._connection.read_response(push_request=True)[-1]):
                worker, running = heartbeat
                self._reports[worker] = at, running
        self.close()


def _parse(message: Any) -> tuple[str, int] | None:
    """Return a heartbeat's worker and running tasks, or None for any other message."""
    try:
        event = json.loads(b64decode(json.loads(message)["body"]))
    except ValueError, TypeError, KeyError:
        return None
    match event:
        case {"hostname": str(worker), "active": int(running)} if running >= 0:
            return worker, running
    return None


def with_running_tasks(view: BacklogView, heartbeats: Mapping[str, int], instances: Sequence[Instance]) -> BacklogView:
    """Add what a service's own workers have reported. Those of other services share the channel.

    A worker is named `NAME@HOST`, and the host of a pod is the pod's name.
    """
    running = 0
    reporting: list[Instance] = []
    for instance in instances:
        pod = instance.pod or instance.name
        counts = [count for worker, count in heartbeats.items() if _runs_in(worker, pod)]
        running += sum(counts)
        if counts:
            reporting.append(instance)
    ready = sum(bool(instance.ready) and not instance.terminating for instance in reporting)
    return replace(view, running=running if reporting else None, reporting_workers=ready)


def _runs_in(worker: str, pod: str) -> bool:
    """Return whether a worker's host is the pod, with or without a domain."""
    host = worker.rpartition("@")[2]
    return host == pod or host.startswith(f"{pod}.")
