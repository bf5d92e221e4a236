"""Starts and stops the services of a gateway, as its arguments and the namespaces' policies demand."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Self

from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Keys, policy_index_key
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.policy_index import PolicyIndex
from trimtab_gateway.services.service import Service

STOP_SECONDS = 5.0
"""Time for the services to withdraw their counts and permits from Redis at shutdown."""

log = logging.getLogger("gateway")


@dataclass(frozen=True, slots=True)
class Sources:
    """Where a gateway's services come from.

    Attributes:
        policies: each as `namespace/name`.
        namespaces: all of whose policies are served.
        connect: returns an asyncio Redis client for the shard of a key.
        create_state: returns the shared state of a policy, given its Redis client.
    """

    policies: Sequence[str]
    namespaces: Sequence[str]
    connect: Callable[[str], Any]
    create_state: Callable[[str, Any], SharedState]


class Supervisor:
    """An async context manager that runs the services' background tasks."""

    def __init__(self, sources: Sources, directory: Directory) -> None:
        self._sources = sources
        self._directory = directory
        self._running: dict[str, tuple[Service, asyncio.Task[None]]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._indexes: list[PolicyIndex] = []

    async def __aenter__(self) -> Self:
        self._directory.is_complete = False
        for namespace in dict.fromkeys(self._sources.namespaces):
            redis = self._sources.connect(policy_index_key(namespace))
            index = PolicyIndex(namespace, redis, self._reconcile, self._directory.shared.clock)
            self._indexes.append(index)
            self._start(index.run, redis)
        self._reconcile()
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=STOP_SECONDS)

    def check_tasks(self) -> None:
        """Forget the tasks that have ended. Raise an unexpected error of one, so that the picker is restarted."""
        for task in [task for task in self._tasks if task.done()]:
            self._tasks.remove(task)
            if not task.cancelled():
                task.result()

    def _start(self, work: Callable[[], Awaitable[None]], redis: Any) -> asyncio.Task[None]:
        """Run a background task, and close its Redis client when it ends."""

        async def run() -> None:
            """Do the work, then close the client."""
            try:
                await work()
            finally:
                with suppress(Exception):
                    await redis.aclose()

        task = asyncio.create_task(run())
        self._tasks.add(task)
        return task

    def _reconcile(self) -> None:
        """Start the services that are wanted, and stop the others."""
        wanted = set(self._sources.policies).union(*(index.policies or () for index in self._indexes))
        for policy in sorted(wanted - self._running.keys()):
            redis = self._sources.connect(Keys(policy).ranking)
            service = Service(self._sources.create_state(policy, redis), redis, self._directory.shared)
            self._directory.add(service)
            self._running[policy] = service, self._start(service.run, redis)
        for policy in self._running.keys() - wanted:
            log.info("%s: the policy was removed, so it gets no more requests", policy)
            service, task = self._running.pop(policy)
            self._directory.remove(service)
            task.cancel()
        if not self._directory.is_complete and all(index.policies is not None for index in self._indexes):
            self._directory.is_complete = True
            self._directory.on_change()
