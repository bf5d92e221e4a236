"""How much one engine can take, how that is known, and how much of it is in use. This module is pure."""

from dataclasses import dataclass
from enum import StrEnum
from math import ceil, inf
from typing import NamedTuple

from trimtab.contract import Admission
from trimtab_gateway.capacity.batch_gauge import BatchGauge
from trimtab_gateway.capacity.learner import Learner


class Source(StrEnum):
    """How an engine's slots are known, from the most to the least certain."""

    STATED = "stated"
    REPORTED = "reported"
    LEARNED = "learned"


class SlotUsage(NamedTuple):
    """The slots of an engine or a server, and those in use. The first two are None while no limit is known."""

    slots: float | None
    source: Source | None
    in_use: float


@dataclass(slots=True)
class Claims:
    """One engine's entry in the ledger.

    Attributes:
        granted: the slots that this gateway's predictions hold.
        pending: those that they are asking Redis for.
        elsewhere: those that other gateways held in the last round.
        tasks: those of work without an open request, on a server that refuses other work beside it.
        tasks_elsewhere: those that the other gateways' tasks took in the last round. Only a submission waits for them.
    """

    granted: int = 0
    pending: int = 0
    elsewhere: int = 0
    tasks: int = 0
    tasks_elsewhere: int = 0

    @property
    def held(self) -> int:
        """The slots that are taken, by whomever."""
        return self.granted + self.elsewhere + self.tasks


class Capacity:
    """One engine's slots.

    Attributes:
        stated: the slots that the user has given it; infinity if there are none.
        reported: those on the page of a server that is not an LLM engine.
        batch: what an LLM engine's readings show about its generations.
        has_no_queue: whether its profile says that it refuses work while it is busy.
        runs_predictions: whether its last inference request was a prediction, which even an LLM server can answer.
        withheld_until: the monotonic time before which it has no free slot, because a proxy may not know it.
    """

    def __init__(self) -> None:
        self.stated = inf
        self.reported: float | None = None
        self.batch = BatchGauge()
        self.learner = Learner()
        self.claims = Claims()
        self.withheld_until = -inf
        self.has_no_queue = self.runs_predictions = False

    @property
    def slots(self) -> float:
        """Its stated or reported slots; infinity if it has neither."""
        return self.stated if self.stated < inf else self.reported or inf

    def usage(self, requests: float, tasks: float) -> SlotUsage:
        """Return the slots by the most certain source, given the requests and tasks that may be running."""
        running = max(requests, tasks) if self.has_no_queue else requests + tasks  # "busy" includes the requests
        in_use = max(running, self.claims.held)
        candidates = (
            (self.stated, Source.STATED),
            (self.reported or self.batch.reported or inf, Source.REPORTED),
            (self.batch.count, Source.LEARNED),
            (self.learner.slots, Source.LEARNED),
        )
        known = (SlotUsage(slots, source, min(in_use, slots)) for slots, source in candidates if slots < inf)
        return next(known, SlotUsage(None, None, in_use))

    def inherit_claims(self, earlier: Capacity) -> None:
        """Share the claims of an earlier record of this engine, whose requests free their slots through it."""
        self.claims = earlier.claims
        self.claims.tasks = 0  # they are not followed across records

    def reserved(self, now: float) -> int:
        """Return the slots that no request holds, but that are being claimed, or released after a response."""
        return self.claims.pending + (self.has_no_queue and self.learner.has_just_answered(now))

    def task_slots(self, stated: float, *, is_job: bool) -> float:
        """Return the tasks from which a submission waits. No response shows their limit, so jobs assume one."""
        slots = min(stated, self.slots)
        return 1 if is_job and slots == inf else slots

    def backlog_slots(self, stated: float, *, has_foreground: bool) -> float:
        """Return the load from which the engine gets no more jobs, given the stated slots that apply to them."""
        return stated if stated < inf else self.learner.backlog_window(has_foreground=has_foreground)


def stated_slots(rules: Admission, limit: int | None, servers: int, engines: int) -> float:
    """Return the most predictions that one engine may have: its share of the limit, and no more than its slots."""
    share = ceil(limit / max(engines, 1)) if rules.queue and limit else inf
    ranks = engines / servers if servers else 1.0
    return min(share, ceil(rules.slots / ranks)) if rules.slots else share
