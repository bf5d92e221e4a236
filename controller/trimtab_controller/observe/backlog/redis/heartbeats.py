"""Count Celery's running tasks. No key shows them, but each worker publishes their number every two seconds."""

import json
from base64 import b64decode
from typing import Any

import redis as redis_py

from trimtab_controller.clients.redis import translate_redis_error
from trimtab_controller.model.worker_reports import Heartbeat
from trimtab_controller.observe.backlog.redis.broker import Broker, is_refusal, open_connection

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
        self._reports: dict[str, Heartbeat] = {}
        self.refusal = ""

    def read(self, at: float) -> dict[str, Heartbeat]:
        """Return each worker's recent heartbeat. After a failure, the result is empty."""
        self.refusal = ""
        try:
            if self._connection is None:
                self._subscribe()
            self._receive(at)
        except (redis_py.RedisError, OSError) as error:
            self.close()
            self.refusal = translate_redis_error(error).message if is_refusal(error) else ""
        self._reports = {name: beat for name, beat in self._reports.items() if at - beat.heard_at < VALID_SECONDS}
        return dict(self._reports)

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
            if heartbeat := _parse(self._connection.read_response(push_request=True)[-1], at):
                worker, report = heartbeat
                self._reports[worker] = report
        self.close()


def _parse(message: Any, at: float) -> tuple[str, Heartbeat] | None:
    """Return a heartbeat's worker and report, or None for any other message."""
    try:
        event = json.loads(b64decode(json.loads(message)["body"]))
    except ValueError, TypeError, KeyError:
        return None
    match event:
        case {"hostname": str(worker), "active": int(running)} if running >= 0:
            started = event.get("processed")
            return worker, Heartbeat(running, started if isinstance(started, int) else 0, at)
    return None
