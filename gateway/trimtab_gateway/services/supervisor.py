"""Starts and stops a gateway's services, for a source that says which are wanted: policies, or listed servers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Any

from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Keys
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service
from trimtab_gateway.tasks import BackgroundTasks


class Supervisor:
    """Runs each service as a background task. The gateway is not ready until `mark_complete` is called.

    Args:
        connect: returns an asyncio Redis client for the shard of a key, or None to share nothing.
        create_state: returns the shared state of a policy, given its Redis client.

    Attributes:
        services: those that run, by `namespace/name`.
    """

    def __init__(
        self,
        directory: Directory,
        tasks: BackgroundTasks,
        connect: Callable[[str], Any],
        create_state: Callable[[str, Any], SharedState],
    ) -> None:
        self._directory = directory
        self._tasks = tasks
        self._connect = connect
        self._create_state = create_state
        self._task_of: dict[str, asyncio.Task[None]] = {}
        self.services: dict[str, Service] = {}
        directory.is_complete = False

    def ensure_running(self, policy: str, prepare: Callable[[Service], None]) -> Service:
        """Return a policy's service. A new one is passed to `prepare` before it can get a request."""
        if policy not in self.services:
            redis = self._connect(Keys(policy).ranking)
            self.services[policy] = service = Service(self._create_state(policy, redis), redis, self._directory.shared)
            self._task_of[policy] = self._tasks.start(service.run, redis)
            prepare(service)
            self._directory.add(service)
        return self.services[policy]

    def keep_only(self, wanted: Collection[str]) -> list[str]:
        """Stop the services of all other policies, and return those policies."""
        unwanted = {policy: self.services.pop(policy) for policy in list(self.services) if policy not in wanted}
        for policy, service in unwanted.items():
            self._task_of.pop(policy).cancel()
            self._directory.remove(service)
        return list(unwanted)

    def mark_complete(self) -> None:
        """Let the gateway become ready, because its services are known."""
        if not self._directory.is_complete:
            self._directory.is_complete = True
            self._directory.on_change()
