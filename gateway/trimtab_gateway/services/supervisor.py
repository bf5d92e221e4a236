"""Starts and stops a gateway's services, for a source that says which are wanted: policies, or listed servers."""

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Keys
from trimtab_gateway.pool.membership import StaticMembership
from trimtab_gateway.pool.watcher import INTERVAL_SECONDS
from trimtab_gateway.runtime.tasks import BackgroundTasks
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service


class Supervisor:
    """Runs each service as a background task. The gateway is not ready until `mark_complete` is called.

    Args:
        connect: returns an asyncio Redis client for the shard of a key, or None to share nothing.
        create_state: returns the shared state of a policy, given its Redis client.

    Attributes:
        services: those that run, by `namespace/name`.
        on_drained: called when a service has stopped that was kept for its draining servers.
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
        self._retired: dict[str, Service] = {}
        self.on_drained: Callable[[], None] = lambda: None
        directory.is_complete = False

    def ensure_running(self, policy: str, prepare: Callable[[Service], None]) -> Service:
        """Return a policy's service. A new one is passed to `prepare` before it can get a request."""
        if policy not in self.services:
            self.services[policy] = service = self._retired.pop(policy, None) or self._start(policy)
            prepare(service)
            self._directory.add(service)
        return self.services[policy]

    def _start(self, policy: str) -> Service:
        redis = self._connect(Keys(policy).ranking)
        service = Service(self._create_state(policy, redis), redis, self._directory.shared)
        self._task_of[policy] = self._tasks.start(service.run, redis)
        return service

    def keep_only(self, wanted: Collection[str]) -> list[str]:
        """Stop the services of all other policies once their servers are drained, and return those policies."""
        unwanted = {policy: self.services.pop(policy) for policy in list(self.services) if policy not in wanted}
        for service in unwanted.values():
            self._retire(service)
        return list(unwanted)

    def _retire(self, service: Service) -> None:
        """Drain a service's servers. One that has only moved to another service, and has no tasks, needs no drain."""
        shared = self._directory.shared
        pool = service.pool
        service.hold_queue.refuse_all()
        pool.members.sources = (StaticMembership("its removed policy", ()),)
        pool.update()
        if not pool.members.has_awaited_results and all(map(shared.is_listed, pool.members.draining.values())):
            self._stop(service)
            return
        self._retired[service.policy] = service
        self._directory.retire(service)
        self._tasks.start(partial(self._stop_when_drained, service))

    async def _stop_when_drained(self, service: Service) -> None:
        """Stop a retired service after its drain, unless it is wanted again by then."""
        while self._retired.get(service.policy) is service:
            if not service.pool.members.is_draining:
                self._stop(self._retired.pop(service.policy))
                self.on_drained()
            await asyncio.sleep(INTERVAL_SECONDS)

    def _stop(self, service: Service) -> None:
        self._task_of.pop(service.policy).cancel()
        self._directory.remove(service)

    def mark_complete(self) -> None:
        """Let the gateway become ready, because its services are known."""
        if not self._directory.is_complete:
            self._directory.is_complete = True
            self._directory.on_change()
