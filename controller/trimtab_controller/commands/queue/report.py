"""One measurement of the selected queues, which `trimtab queue` takes itself or gets from the controller."""

from dataclasses import dataclass, replace
from typing import Any

from pydantic import TypeAdapter

from trimtab._clock import Clock
from trimtab.queue.counters import Running
from trimtab_common.queue_summary import QueueMeter, QueueSummary
from trimtab_common.settings import HIDDEN_VALUE
from trimtab_controller.commands.queue.external import ExternalSummary
from trimtab_controller.commands.queue.queues import QueueName, Queues

MEASURE_SECONDS = 1.0
"""How long a single report measures throughput. A longer time measures slower queues, and delays the output."""
ROUNDS_PER_SCAN = 5
"""Refreshes between two searches for new queues, each of which scans all keys."""


@dataclass(frozen=True, slots=True)
class QueueReport:
    """The figures of the selected queues.

    Args:
        own: Trimtab's queues, each with its running jobs.
        where_searched: says that no queue matches, and where it was looked for.
    """

    own: list[tuple[QueueSummary, tuple[Running, ...]]]
    external: list[ExternalSummary]
    where_searched: str


def measure_queues(queues: Queues, names: list[QueueName], clock: Clock) -> QueueReport:
    """Read the queues, and read them again after a moment if any has work, which gives their rates."""
    external_queues = queues.find_external(clock)
    external = external_queues.read()
    names = [name for name in names if not (external and queues.is_replaced(name))]
    meter = QueueMeter()
    readings = [queues.open(name).inspect() for name in names]
    unmeasured = [summary for summary in external if summary.has_unmeasured_tasks]
    if unmeasured or any(seen.in_flight or seen.waiting or seen.delayed for seen in readings):
        for name, seen in zip(names, readings, strict=True):
            meter.summarize(*name, seen)
        clock.sleep(max([MEASURE_SECONDS, *(summary.renewal_seconds for summary in unmeasured)]))
        readings = [queues.open(name).inspect() for name in names]
        external = external_queues.read()
    own = [
        (meter.summarize(*name, seen, queues.count_ended(name)), tuple(seen.running))
        for name, seen in zip(names, readings, strict=True)
    ]
    return QueueReport(own, external, queues.describe_none())


class QueueFollower:
    """Reads the queues again and again, and measures their rates from one reading to the next."""

    def __init__(self, queues: Queues, names: list[QueueName], clock: Clock) -> None:
        self._queues = queues
        self._names = names
        self._external_queues = queues.find_external(clock)
        self._meter = QueueMeter()
        self._rounds = 0

    def read(self) -> QueueReport:
        """Return the current figures, without the running jobs."""
        queues = self._queues
        external = self._external_queues.read()
        self._rounds += 1
        if self._rounds % ROUNDS_PER_SCAN == 0:
            self._names = queues.find()
        names = [name for name in self._names if not (external and queues.is_replaced(name))]
        own = [self._meter.summarize(*name, queues.open(name).inspect(), queues.count_ended(name)) for name in names]
        return QueueReport([(summary, ()) for summary in own], external, queues.describe_none())


def encode_report(report: QueueReport) -> dict[str, Any]:
    """Convert a report to JSON without the jobs' ids, because whoever knows an id may be able to read its result."""
    own = [(summary, tuple(replace(job, id=HIDDEN_VALUE) for job in running)) for summary, running in report.own]
    return dict(TypeAdapter(QueueReport).dump_python(replace(report, own=own), mode="json"))


def decode_report(document: dict[str, Any]) -> QueueReport:
    """Invert `encode_report`."""
    return TypeAdapter(QueueReport).validate_python(document)
