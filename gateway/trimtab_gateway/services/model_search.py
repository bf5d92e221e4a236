"""Requests for a model that no service is known to have. They wait while the servers are asked again."""

from collections.abc import Sequence
from dataclasses import dataclass

from trimtab_gateway.pool.model_client import LOAD_SECONDS, TIMEOUT_SECONDS
from trimtab_gateway.pool.model_lists import MIN_REFRESH_SECONDS
from trimtab_gateway.request.answer import Answered, still_starting
from trimtab_gateway.runtime.promise import Promise
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service

SEARCH_SECONDS = MIN_REFRESH_SECONDS + TIMEOUT_SECONDS
"""How long a request waits for running servers to list their models."""


@dataclass(frozen=True, slots=True)
class _Search:
    """The model that a request names, and the monotonic time of its arrival."""

    model: str
    started_at: float


class ModelSearch:
    """Finds an adapter that is new or can be loaded on demand, or a model of an LLM that was never seen running."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._shared = directory.shared
        self._searches: dict[Promise[Sequence[Service] | None], _Search] = {}

    def __len__(self) -> int:
        return len(self._searches)

    @property
    def is_full(self) -> bool:
        """Whether too many requests are waiting for a search."""
        return len(self._searches) >= self._shared.wait_requests

    async def find(self, model: str) -> Sequence[Service]:
        """Ask all servers for their models again, and return the services that have this one.

        Raises:
            Answered: the picker is shutting down, so the client should ask another gateway.
        """
        outcome: Promise[Sequence[Service] | None] = Promise()
        self._searches[outcome] = _Search(model, self._shared.clock.monotonic())
        try:
            for service in self._directory:
                service.discovery.refresh()
                if service.pool.settings.llm and service.pool.settings.models is None:
                    service.adapters.offer(model)
            self._directory.on_change()
            services = await outcome
        finally:
            del self._searches[outcome]
        if services is None:
            raise Answered(still_starting(1))
        return services

    def refuse_all(self) -> None:
        """End all searches without a result."""
        for outcome in list(self._searches):
            outcome.set_result(None)

    def poll(self) -> None:
        """End the searches that have found their model, or have nowhere left to look."""
        if not self._searches:
            return
        now = self._shared.clock.monotonic()
        services = list(self._directory)
        unseen = [service for service in services if _must_be_started(service)]
        for service in unseen:
            if service.pool.members.is_asleep:
                service.pool.state.ask_for_servers()
        refreshed_at = min((service.discovery.refreshed_at for service in services), default=now)
        for outcome, search in list(self._searches.items()):
            found = self._directory.by_model(search.model)
            elapsed_seconds = now - search.started_at
            is_refreshing = refreshed_at < search.started_at and elapsed_seconds < SEARCH_SECONDS
            is_starting = bool(unseen) and elapsed_seconds < self._shared.wait_seconds
            # A short wait for the other servers that are loading it keeps a burst from all going to the first.
            load_seconds = SEARCH_SECONDS if found else LOAD_SECONDS
            if elapsed_seconds < load_seconds and any(s.adapters.is_loading(search.model) for s in found or services):
                continue
            if found or not (is_refreshing or is_starting):
                outcome.set_result(found)


def _must_be_started(service: Service) -> bool:
    """Return whether an LLM service's models can only be learned by scaling it up from zero."""
    pool = service.pool
    return pool.settings.llm and pool.models.is_blank() and service.hold_queue.cold_start.is_active
