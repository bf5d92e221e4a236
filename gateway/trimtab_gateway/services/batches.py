"""The batches into which one service combines its waiting requests."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Coroutine
from math import ceil
from typing import Any
from weakref import WeakKeyDictionary

from trimtab._outage_log import OutageLog
from trimtab_gateway.combining.limits import BatchLimit
from trimtab_gateway.pool.server import Server
from trimtab_gateway.profiles.combine_rules import CombineRule


class Batches:
    """The running batches, and what the earlier ones have shown about each server."""

    def __init__(self) -> None:
        self._limits = WeakKeyDictionary[Server, defaultdict[CombineRule, BatchLimit]]()
        self._tasks: set[asyncio.Task[None]] = set()
        self._without_members = 0
        self.log = OutageLog(logging.getLogger("gateway"))

    def limit_of(self, server: Server, rule: CombineRule) -> BatchLimit:
        """Return the limit of a server's route."""
        return self._limits.setdefault(server, defaultdict(BatchLimit))[rule]

    def start(self, run: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run a batch in the next pass of the event loop. It must call `claim_share` before it first waits."""
        self._without_members += 1
        task = asyncio.create_task(run)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def claim_share(self, waiting: int) -> int:
        """Return how many waiting requests a new batch may take, so that those that start with it get as many."""
        share = ceil(waiting / self._without_members)
        self._without_members -= 1
        return share
