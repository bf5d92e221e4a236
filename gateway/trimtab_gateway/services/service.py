"""One policy's servers behind the gateway, with everything that routes and admits its requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from trimtab import AsyncBalancer
from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.base import ranking_of, selector_of
from trimtab_gateway.admission.cold_start import ColdStart
from trimtab_gateway.admission.exchange import PermitExchange
from trimtab_gateway.admission.hold_queue import WAIT_REQUESTS, WAIT_SECONDS, HoldQueue
from trimtab_gateway.grpc.stream import WatchRegistry
from trimtab_gateway.scheduling.scheduler import Assignment, Scheduler
from trimtab_gateway.services.discovery import REFRESH_SECONDS, Discovery
from trimtab_gateway.services.model_client import ModelClient


@dataclass(slots=True)
class Shared:
    """What all services of a gateway have in common.

    Attributes:
        routes_by_model: whether the gateway chooses between services. If not, it has one, which gets every request.
        wait_seconds: how long a request is held during a cold start.
        wait_requests: the capacity of each service's hold queue.
        assignments: the requests in flight, by the id under which the proxy reports them.
    """

    routes_by_model: bool = False
    wait_seconds: float = WAIT_SECONDS
    wait_requests: int = WAIT_REQUESTS
    model_client: ModelClient = field(default_factory=ModelClient)
    redis_timeout_seconds: float = 1.0
    clock: Clock = SYSTEM_CLOCK
    watches: WatchRegistry = field(default_factory=WatchRegistry)
    assignments: dict[str, Assignment] = field(default_factory=dict)


class Service:
    """One policy behind the gateway.

    Args:
        redis: the asyncio client that the balancer uses; None if it has none.

    Attributes:
        on_change: called when the servers or their models may have changed.
    """

    def __init__(self, balancer: AsyncBalancer, redis: Any, shared: Shared) -> None:
        clock = shared.clock
        self._shared = shared
        self.balancer = balancer
        self.policy = balancer.policy
        self.on_change: Callable[[], None] = lambda: None
        self.scheduler = Scheduler(balancer, shared.assignments, clock)
        cold_start = ColdStart(balancer, self._are_servers_usable)
        self.hold_queue = HoldQueue(self.scheduler, cold_start, shared.wait_seconds, shared.wait_requests, clock=clock)
        self.exchange = PermitExchange(self.hold_queue, balancer, redis, shared.redis_timeout_seconds, clock)
        model_store = redis if shared.routes_by_model else None
        self.discovery = Discovery(self.scheduler, shared.model_client, model_store, self._report_change, clock)
        selector_of(balancer).on_install = self._on_ranking
        self._on_ranking()

    @property
    def has_ranking(self) -> bool:
        """Whether the servers are known, even if there are none."""
        return ranking_of(self.balancer) is not None or not selector_of(self.balancer).is_empty()

    @property
    def is_discovered(self) -> bool:
        """Whether every server has been looked up, and asked for its models if routing depends on them."""
        scheduler = self.scheduler
        lacks_models = self._shared.routes_by_model and (scheduler.models.unasked() or not self.discovery.has_loaded)
        return not (lacks_models or scheduler.addresses.unresolved())

    @property
    def reads_prompts(self) -> bool:
        """Whether routing or admission needs the bodies of generation requests."""
        needs_model_or_stream = self._shared.routes_by_model or self.hold_queue.rules is not None
        return self.scheduler.is_prefix_aware or (self.scheduler.is_llm and needs_model_or_stream)

    def refresh_models_if_old(self) -> None:
        """Have the servers' models read again if that is due, because clients are using the gateway."""
        if self.scheduler.models.is_enabled:
            self.discovery.refresh(REFRESH_SECONDS)

    async def run(self) -> None:
        """Follow the ranking, discover the servers and admit requests, until cancelled."""
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self.balancer.start())
                tasks.create_task(self.discovery.run())
                tasks.create_task(self.exchange.run())
        finally:
            await self.balancer.close()

    def describe(self) -> tuple[str, list[str]]:
        """Return the service's state in one line, and its current problems."""
        status = self.balancer.status()
        problems = [status.fault] if status.fault else []
        problems += self.discovery.problems()
        routing = f"requests go to {len(status.serving)} servers"
        if status.asleep:
            routing = "the service sleeps, and requests wait"
        elif self.scheduler.is_prefix_aware:
            routing += " by prompt prefix"
        summary = f"ranking {status.state}, {routing}"
        if not self._shared.routes_by_model or not self.is_discovered:
            return summary, problems
        model_count = len(self.scheduler.models.cards())
        if not model_count and self.scheduler.is_llm and self.has_ranking:
            problems.append("no model name is known; list the names in the policy's routing.models")
        return f"{summary}, {model_count} models", problems

    def _on_ranking(self) -> None:
        """Pass the new endpoints to the scheduler and to discovery."""
        ranking = ranking_of(self.balancer)
        endpoints = selector_of(self.balancer).names()
        scheduler = self.scheduler
        scheduler.addresses.set_endpoints(endpoints)
        scheduler.models.is_enabled = self._shared.routes_by_model or scheduler.is_prefix_aware
        scheduler.models.set_endpoints(endpoints, None if ranking is None else ranking.models)
        self.discovery.on_ranking()
        self._report_change()

    def _report_change(self) -> None:
        """Call the current `on_change`."""
        self.on_change()

    def _are_servers_usable(self) -> bool:
        """Return whether requests can be sent to the current servers."""
        return self.is_discovered and self._shared.watches.all_acknowledged()
