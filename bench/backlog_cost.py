"""Measure how long one tick's reading of a large backlog occupies Redis, by Redis' own command statistics."""

import argparse
import tempfile
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import Any

from lab.process import LabError
from lab.redis import RedisServer
from lab.simulations.arguments import positive
from lab.simulations.report import Report
from trimtab_common.deadline import Deadline
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings, Url
from trimtab_controller.clients.redis import connect
from trimtab_controller.observe.backlog import BacklogReader

MAX_TICK_MILLISECONDS = 10.0
TICKS = 9
TIMEOUT_SECONDS = 120.0
MOVED_PER_TICK = (0, 1000, 100_000)
HELD_TASKS = 10_000
"""The tasks in Celery's `unacked`, which is more than one reading covers."""
INSIDE_SCRIPTS = {"cmdstat_lindex", "cmdstat_hscan"}
FILL = """
local filler = string.rep('x', ARGV[3])
for id = ARGV[1], ARGV[1] + ARGV[2] - 1 do
  local task = '{"body": "' .. filler .. '", "eta": null, "id": ' .. id .. '}'
  if KEYS[1] == 'unacked' then
    redis.call('HSET', KEYS[1], id, '[' .. task .. ', "", "celery"]')
  else
    redis.call('LPUSH', KEYS[1], task)
  end
end
"""
POLICY = {
    "apiVersion": "trimtab/v1",
    "kind": "LoadPolicy",
    "metadata": {"name": "workers", "namespace": "bench"},
    "spec": {
        "backlog": {"celery": "celery"},
        "slo": {"latency": "1m"},
        "scaling": {"scaleTargetRef": {"name": "workers"}, "minReplicas": 0, "idleAfter": "5m"},
    },
}


class Broker:
    """A Celery queue of constant length, and its reader."""

    def __init__(self, client: Any, reader: BacklogReader, length: int, body_bytes: int) -> None:
        self._client = client
        self._reader = reader
        self._length = length
        self._body_bytes = body_bytes
        self._policy = LoadPolicy.model_validate(POLICY)
        self._pushed = 0
        client.eval(FILL, 1, "unacked", 0, min(HELD_TASKS, length), body_bytes)
        self.move(length)

    def move(self, count: int) -> None:
        """Push new tasks, and remove as many old ones."""
        self._client.eval(FILL, 1, "celery", self._pushed, count, self._body_bytes)
        self._client.ltrim("celery", 0, self._length - 1)
        self._pushed += count

    def read(self, at: float) -> tuple[float, bool]:
        """Return Redis' milliseconds for one reading, and whether it has measured the flow."""
        self._client.config_resetstat()
        self._reader.start([self._policy], at)
        queue = self._reader.results([self._policy], Deadline.after(TIMEOUT_SECONDS))[self._policy.key]
        if queue.backlog is None:
            raise LabError(str(queue.problem))
        commands = self._client.info("commandstats")
        microseconds = sum(each["usec"] for name, each in commands.items() if name not in INSIDE_SCRIPTS)
        return microseconds / 1000, queue.backlog.flow is not None


def measure(report: Report, broker: Broker) -> float:
    """Add a row for each speed of the queue, and return the highest median."""
    medians = []
    at = 0.0
    broker.read(at)
    for moved in MOVED_PER_TICK:
        readings = []
        for _ in range(TICKS):
            at += 15.0
            broker.move(moved)
            readings.append(broker.read(at))
        times = [milliseconds for milliseconds, _ in readings]
        with_flow = sum(has_flow for _, has_flow in readings)
        report.row(moved_per_tick=moved, median_ms=median(times), max_ms=max(times), ticks_with_flow=with_flow)
        medians.append(median(times))
    return max(medians)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench backlog-cost", description=__doc__)
    parser.add_argument("--tasks", type=positive(int), default=1_000_000, help="default: 1000000")
    parser.add_argument("--body-bytes", type=positive(int), default=1000, help="default: 1000, which needs 1.3 GB")
    options = parser.parse_args(argv)
    report = Report(f"{options.tasks:,} Celery tasks of {options.body_bytes:,} bytes, {TICKS} ticks in each row")
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder, RedisServer.start(Path(folder)) as server:
        settings = Settings(redis_url=Url(server.url), redis_timeout_seconds=TIMEOUT_SECONDS)
        with connect(settings) as client, closing(BacklogReader(settings, client)) as reader:
            slowest = measure(report, Broker(client, reader, options.tasks, options.body_bytes))
    limit = MAX_TICK_MILLISECONDS
    report.check_timing("the highest median in milliseconds", slowest, f"at most {limit:g}", slowest <= limit)
    return report.finish()
