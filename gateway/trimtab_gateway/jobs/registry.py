"""Remembers the queues and models across restarts, so that a stored job outlasts its service and the flags."""

from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.services import Services
from trimtab_gateway.jobs.storage.store import Storage


class Registry:
    """Keeps three sets in Redis: `queues`, `named_queues` and `models`.

    Attributes:
        orphans: the queues without a service, as of the last `exchange`.
    """

    def __init__(self, options: JobOptions, storage: Storage) -> None:
        self._options = options
        self._storage = storage
        self._stored_models: set[str] | None = None
        self._queues: set[str] = set()  # also those that a Redis has forgotten by losing its data
        self.orphans: set[str] = set()

    async def exchange(self, services: Services) -> list[str]:
        """Store the new queues and models, and return all queues. May raise `RedisError`."""
        if self._stored_models is None:
            self._stored_models = await self._storage.read_set("models")
            services.known_models |= self._stored_models
        new_models = services.known_models - self._stored_models
        await self._storage.add_to_set("models", new_models)
        self._stored_models |= new_models

        queues = {policy for policy, service in services.by_policy.items() if service["accepts_jobs"]}
        if self._options.is_standalone:
            named = await self._storage.read_set("named_queues")
            services.named_queues |= named
            await self._storage.add_to_set("named_queues", services.named_queues - named)
            queues.add(self._options.home)
        stored = set(await self._storage.list_queues())
        await self._storage.add_to_set(self._storage.queue_set_name, queues - stored)
        self._queues |= queues | stored
        self.orphans = self._queues - queues
        return sorted(self._queues)
