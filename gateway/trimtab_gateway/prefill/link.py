"""A decode service's use of its prefill servers, and the room that both pools have for split requests.

A prefill server keeps a prompt's blocks until a decode server reads them, or their lease ends. So prompts wait in the
gateway, and not between the pools: the gateway's own counts bound both queues, with or without an SLO or metrics.
"""

import logging
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from enum import StrEnum
from math import inf
from typing import NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from trimtab._outage_log import OutageLog
from trimtab.contract import Admission
from trimtab_gateway.admission import room
from trimtab_gateway.admission.hold_queue import HoldQueue
from trimtab_gateway.admission.waiter import Limits
from trimtab_gateway.pool.server import Engine, Tier
from trimtab_gateway.scheduling.scheduler import Scheduler

PREFILL_QUEUE_SECONDS = 0.5
"""The work that a prefill engine may have. More makes larger batches, and pins more blocks once decoding is full."""
TRANSFER_SECONDS = 0.5
"""A decode engine that takes longer to answer a prefilled prompt is taken to be full."""
MIN_TRANSFERS = 4
"""The prompts that any engine may have under way, so that it never waits for the next one."""
WINDOW_GROWTH = 0.25
"""A full decode engine gets only those, and this many more for each that ends. More lets a burst follow each pause."""

log = logging.getLogger("gateway")


class Outcome(StrEnum):
    """Who has prefilled a prompt. In the last four cases, it is the decode server."""

    REMOTE = "remote"
    SIDECAR = "sidecar"
    NOT_NEEDED = "not_needed"
    UNSUPPORTED = "unsupported"
    UNAVAILABLE = "unavailable"
    FAILED = "failed"


@dataclass(slots=True, eq=False)
class Transfer:
    """A split request that its decode engine has yet to start. Times are monotonic."""

    source: Engine
    target: Engine
    uncached_bytes: int
    prefilled_at: float = inf


class PrefillRoom(NamedTuple):
    """The prefill engines that are up, those of them with room, and the decode engines without."""

    sources: Sequence[Engine]
    free_sources: Collection[Engine]
    full_targets: Collection[Engine]


class PrefillLink:
    """Joins a decode service to the scheduler, the hold queue and the poller of its prefill service."""

    def __init__(self, scheduler: Scheduler, hold_queue: HoldQueue, on_request: Callable[[], None]) -> None:
        self.on_request = on_request
        self.scheduler = scheduler
        self.hold_queue = hold_queue
        self.pool = scheduler.pool
        self.outcomes = Counter(dict.fromkeys(Outcome, 0))
        self.timed_out: WeakSet[Engine] = WeakSet()  # the prefill engines whose last prefill has timed out
        self._transfers: set[Transfer] = set()
        self._windows: WeakKeyDictionary[Engine, float] = WeakKeyDictionary()
        self._room: dict[Limits, PrefillRoom] = {}  # computed once for a round, or until the transfers change
        self._room_at = -inf
        self._outage_log = OutageLog(log)

    def add(self, transfer: Transfer) -> None:
        """Count a transfer, or note that its prefill has ended."""
        self._transfers.add(transfer)
        self._room.clear()

    def remove(self, transfer: Transfer) -> None:
        """Stop counting a transfer."""
        self._transfers.discard(transfer)
        if transfer.target in self._windows:
            self._windows[transfer.target] += WINDOW_GROWTH
        self._room.clear()

    def sources(self, now: float) -> list[Engine]:
        """Return the prefill engines that are up. There is no last resort, as the decode server is a better one."""
        self.pool.upkeep.on_demand(now)
        if self.hold_queue.cold_start.is_active:
            return []
        # A slow prefill shows no output, and so looks like a stall. After a timeout, one request at a time tests it.
        up = (engine for engine in self.pool.engines if engine.tier <= Tier.STALLED)
        return [engine for engine in up if not (engine in self.timed_out and engine.stats.in_flight)]

    def room_under(self, limits: Limits, rules: Admission, now: float) -> PrefillRoom:
        """Return the room for a class of requests."""
        if now != self._room_at:
            self._room_at = now
            self._room.clear()
        if limits not in self._room:
            sources = self.sources(now)
            full = self._full_sources()
            free = {e for e in sources if e not in full and room.find_shortage(e.state, limits, rules, now) is None}
            self._room[limits] = PrefillRoom(sources, free, self._full_targets(now))
        return self._room[limits]

    def _full_sources(self) -> set[Engine]:
        """Return the prefill engines that have enough work."""
        sizes: dict[Engine, list[int]] = {}
        for transfer in self._transfers:
            if transfer.prefilled_at == inf:
                sizes.setdefault(transfer.source, []).append(transfer.uncached_bytes)
        busy = (engine for engine, each in sizes.items() if len(each) >= MIN_TRANSFERS)
        return {e for e in busy if sum(sizes[e]) >= PREFILL_QUEUE_SECONDS * e.state.backlog.bytes_per_second}

    def _full_targets(self, now: float) -> set[Engine]:
        """Return the decode engines at which more prefilled prompts would queue."""
        counts = Counter(transfer.target for transfer in self._transfers)
        for transfer in self._transfers:
            if now - transfer.prefilled_at > TRANSFER_SECONDS:
                self._windows[transfer.target] = MIN_TRANSFERS
        return {engine for engine, window in self._windows.items() if counts[engine] >= window}

    def warn(self, problem: str, now: float) -> None:
        """Log why decode servers do prefills."""
        self._outage_log.failed("%s: the decode server prefills instead: %s", self.pool.policy, problem, now=now)

    def record_success(self, now: float) -> None:
        """Log that prefill servers work, if they did not."""
        self._outage_log.succeeded("%s: the prefill servers work again", self.pool.policy, now=now)
