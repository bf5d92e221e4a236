"""Wakes a model's next sleeping service when the one that gets its requests cannot grow, as when it gets no nodes.

One more service is woken, in order of name, for each period in which the chosen service has had a queue and the model
has gained no server. None is woken while a pod of the model is loading. This module does no I/O.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf

from trimtab._clock import Clock
from trimtab_gateway.admission.cold_start import MAX_RETRY_AFTER_SECONDS
from trimtab_gateway.services.service import Service

MIN_PERIOD_SECONDS = 300.0
"""The least wait before another service is woken. A shorter one starts GPUs while a node is still being provisioned."""
PERIOD_COLD_STARTS = 2.0
"""The wait in cold starts of the chosen service, so that one start that is slower than usual wakes no other."""
REFUSAL_MEMORY_SECONDS = 1.5 * MAX_RETRY_AFTER_SECONDS
"""A request that has left the queue without a server counts as waiting for this long, until its client has retried."""

log = logging.getLogger("gateway")


@dataclass(slots=True)
class _Shortage:
    """A time in which a model's requests have waited without a break. Times are monotonic.

    Attributes:
        servers: all that the model has had in that time, so that one whose readiness flaps is gained only once.
        woken: the services that were woken for it.
    """

    period_started_at: float
    servers: set[str] = field(default_factory=set)
    woken: set[Service] = field(default_factory=set)


class Shortages:
    """Tracks the queues of the models that have several services.

    Args:
        services_of: returns the services that have a model, in order of name.

    Attributes:
        last_chosen: by model, the service that got the latest request. Another's queue is no sign of a shortage: it
            may be left from before the chosen one had servers.
    """

    def __init__(self, services_of: Callable[[str], Sequence[Service]], clock: Clock) -> None:
        self._services_of = services_of
        self._clock = clock
        self.last_chosen: dict[str, Service] = {}
        self._shortages: dict[str, _Shortage] = {}
        self._refusal_counts: dict[Service, int] = {}
        self._refused_at: dict[Service, float] = {}
        self._updated_at = -inf

    def update(self) -> None:
        """Start and end the shortages, and wake the services that are due. Call this regularly."""
        now = self._clock.monotonic()
        self.last_chosen = {m: chosen for m, chosen in self.last_chosen.items() if chosen in self._services_of(m)}
        self._record_refusals(now)
        earlier = self._shortages
        self._shortages = {}
        for model, chosen in self.last_chosen.items():
            if model in earlier and self._has_kept_queue(chosen, now):
                self._shortages[model] = earlier[model]
            elif self._has_queue(chosen, now):
                self._shortages[model] = _Shortage(now)
        for model, shortage in self._shortages.items():
            self._advance(model, shortage, now)
        self._updated_at = now

    def _record_refusals(self, now: float) -> None:
        """Note which services have refused a request above low priority, or lost its client, since the last update."""
        services = {service for model in self.last_chosen for service in self._services_of(model)}
        counts = {service: service.hold_queue.counters.totals()["refused"] for service in services}
        self._refused_at = {service: at for service, at in self._refused_at.items() if service in services}
        for service, count in counts.items():
            if count > self._refusal_counts.get(service, count):
                self._refused_at[service] = now
        self._refusal_counts = counts

    def _has_queue(self, service: Service, now: float) -> bool:
        """Return whether a request waits for a service, or has just been refused."""
        return service.hold_queue.tally.waiting_demand > 0 or self._refused_at.get(service) == now

    def _has_kept_queue(self, service: Service, now: float) -> bool:
        """Return whether a service has not caught up since the last update. Refusing its queue is not catching up."""
        tally = service.hold_queue.tally
        was_never_empty = tally.waiting_demand > 0 and tally.demand_waiting_since <= self._updated_at
        return was_never_empty or now - self._refused_at.get(service, -inf) < REFUSAL_MEMORY_SECONDS

    def _advance(self, model: str, shortage: _Shortage, now: float) -> None:
        """Wake one more service if a period has passed, and keep those that were woken from going back to sleep."""
        chosen = self.last_chosen[model]
        services = self._services_of(model)
        servers = {endpoint for service in services for endpoint in service.pool.members.by_endpoint}
        if not servers <= shortage.servers:
            shortage.servers |= servers
            shortage.period_started_at = now
        sleeping = [service for service in services if service.pool.members.is_asleep and service is not chosen]
        next_service = next((service for service in sleeping if service not in shortage.woken), None)
        waited_seconds = now - shortage.period_started_at
        is_due = waited_seconds >= _period_seconds(chosen) and self._has_queue(chosen, now)
        if next_service is not None and is_due and not any(map(_has_loading_pod, services)):
            log.warning(
                "%s: requests for %s have queued for %.0f s without a new server; waking %s",
                chosen.policy,
                model,
                waited_seconds,
                next_service.policy,
            )
            shortage.woken.add(next_service)
            shortage.period_started_at = now
        for service in shortage.woken.intersection(sleeping):
            service.pool.state.ask_for_servers()


def _period_seconds(chosen: Service) -> float:
    """Return how long a service may have a queue, and gain no server, before another is woken."""
    ranking = chosen.pool.state.ranking
    cold_start_seconds = None if ranking is None else ranking.startup_seconds
    return max(MIN_PERIOD_SECONDS, PERIOD_COLD_STARTS * (cold_start_seconds or 0.0))


def _has_loading_pod(service: Service) -> bool:
    """Return whether a service is about to gain a server, according to a ranking that is still valid."""
    state = service.pool.state
    return state.ranking is not None and state.ranking.loading and not state.have_weights_expired
