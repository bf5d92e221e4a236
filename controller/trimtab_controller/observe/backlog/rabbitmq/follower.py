"""Derive a backlog's flow and wait from RabbitMQ's counts.

Messages leave in the order in which they came, so the counts suffice:

    delivered = newly acknowledged + the change in unacknowledged messages
    stayed    = ready before - delivered

RabbitMQ does not show whether a worker runs an unacknowledged message or only holds it. All count as running, because
a new replica cannot take them either way.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from trimtab_common.policy.base import Backlog
from trimtab_controller.model.backlog import BacklogFlow, BacklogView
from trimtab_controller.observe.backlog.rabbitmq.api import Figures
from trimtab_controller.observe.backlog.waiting import Waiting, WaitTracker

STATISTICS_SECONDS = 5.0
"""RabbitMQ's default `collect_statistics_interval`: how often it renews its figures, and so how old they may be."""


class _Progress(NamedTuple):
    """One queue's part of a reading.

    Args:
        unstarted: the ready messages, and those that may wait inside a worker.
    """

    ready: Waiting
    unstarted: Waiting


class _QueueFollower:
    """The state of one queue between readings.

    Args:
        prefetches: whether unacknowledged messages may be waiting.
    """

    def __init__(self, *, prefetches: bool) -> None:
        self.lacks_counters = False
        """Whether the queue has had messages and no counters, as opposed to never having been used."""
        self._prefetches = prefetches
        self._previous: Figures | None = None
        self._ready = WaitTracker()
        self._messages = WaitTracker()

    def follow(self, figures: Figures, at: float) -> _Progress:
        """Record a reading at Unix time `at`."""
        previous = self._previous or figures._replace(counters=None)
        self._previous = figures
        self.lacks_counters = figures.counters is None and (self.lacks_counters or figures.messages > 0)
        settled = _count_settled(previous, figures)
        delivered = None if settled is None else settled + figures.unacknowledged - previous.unacknowledged
        ready = self._ready.update(at, figures.ready, _count_stayed(previous.ready, figures.ready, delivered))
        messages = self._messages.update(
            at, figures.messages, _count_stayed(previous.messages, figures.messages, settled)
        )
        return _Progress(ready, messages if self._prefetches else ready)


class BacklogFollower:
    """The state of one backlog between readings."""

    def __init__(self, backlog: Backlog) -> None:
        self.backlog = backlog
        self._queues = {name: _QueueFollower(prefetches=backlog.kind == "celery") for name in backlog.names}
        self._previous: list[Figures] | None = None
        self._measured_at = 0.0

    def follow(self, queues: Mapping[str, Figures], delay_queues: Sequence[Figures], at: float) -> BacklogView:
        """Record a reading at Unix time `at`."""
        has_changed = self._compare([*queues.values(), *delay_queues])
        seconds = self._advance(at, is_repeated=has_changed is False)
        progress = [self._queues[name].follow(figures, at) for name, figures in queues.items()]
        ready = [each.ready for each in progress]
        listed = sum(each.count for each in ready)
        why_only_length = self._explain_missing_counters()
        why_hidden = _explain_auto_acknowledgement(queues)
        flow = None if has_changed is None or why_only_length else _add_flows(ready, seconds)
        delayed = sum(figures.messages for figures in delay_queues)
        return BacklogView(
            listed=listed,
            scheduled=delayed,
            running=sum(figures.unacknowledged for figures in queues.values()),
            flow=flow,
            why_only_length=why_only_length,
            oldest_wait_seconds=_min_wait_seconds(ready) if flow or not listed else None,
            was_touched=None if why_only_length and not has_changed else has_changed,
            max_wait_seconds=None if why_hidden else _max_wait_seconds([each.unstarted for each in progress]),
            awaiting_worker=delayed,  # only a worker notices that one is due
            is_scheduled_in_workers=self.backlog.kind == "dramatiq",
            running_includes_prefetched=True,
            hides_running_tasks=bool(self.backlog.why_running_tasks_are_hidden),
            why_running_unknown=why_hidden,
        )

    def _compare(self, figures: Sequence[Figures]) -> bool | None:
        """Keep the figures of the messages, and return whether they have changed; None at the first reading."""
        previous = self._previous
        self._previous = [each._replace(consumers=None) for each in figures]
        return None if previous is None else previous != self._previous

    def _advance(self, at: float, *, is_repeated: bool) -> float:
        """Return the seconds that a reading covers. Equal figures are news only once the broker has renewed them."""
        seconds = max(at - self._measured_at, 0.0)
        if is_repeated and 0 < seconds <= STATISTICS_SECONDS:
            return 0.0
        self._measured_at = at
        return seconds

    def _explain_missing_counters(self) -> str:
        names = [name for name, queue in self._queues.items() if queue.lacks_counters]
        fix = "if that lasts while workers run, set management.rates_mode to basic"
        return f"RabbitMQ shows no message counters for {', '.join(names)}; {fix}" if names else ""


def _count_settled(before: Figures, now: Figures) -> int | None:
    """Return how many messages consumers have removed between two readings; None unless the counters compare."""
    if before.counters is None or now.counters is None or now.counters.settled < before.counters.settled:
        return None
    return now.counters.settled - before.counters.settled


def _count_stayed(before: int, now: int, departed: int | None) -> int | None:
    """Return how many of the earlier messages remain; None if that is unknown."""
    if not (before and now):
        return 0
    return None if departed is None else max(before - departed, 0)


def _add_flows(queues: Sequence[Waiting], seconds: float) -> BacklogFlow | None:
    """Return the flow of all queues; None if that of one is unknown."""
    stayed = [each.stayed for each in queues if each.stayed is not None]
    if len(stayed) < len(queues):
        return None
    return BacklogFlow(seconds, sum(each.before for each in queues), sum(stayed))


def _min_wait_seconds(queues: Sequence[Waiting]) -> float:
    """Return a lower bound of the longest wait. The task may have left since the figures were renewed."""
    return max(max(each.oldest_seconds for each in queues) - STATISTICS_SECONDS, 0.0)


def _max_wait_seconds(queues: Sequence[Waiting]) -> float | None:
    """Return an upper bound of the longest wait. The task may have arrived before a reading that did not show it."""
    bounds = [each.max_seconds for each in queues if each.count]
    if None in bounds:
        return None
    return max((seconds + STATISTICS_SECONDS for seconds in bounds if seconds is not None), default=0.0)


def _explain_auto_acknowledgement(queues: Mapping[str, Figures]) -> str:
    """Return why tasks are invisible, if most of a queue's messages were removed on delivery."""
    for name, figures in queues.items():
        if figures.counters is not None and figures.counters.auto_acknowledged > figures.counters.ack:
            return f"the workers of {name} use auto-ack, which hides their tasks; acknowledge each task at its end"
    return ""
