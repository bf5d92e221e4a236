"""Has servers load the LoRA adapters that they can load on demand, as vLLM does with a resolver plugin.

Such a server lists an adapter only after a request has named it, and nothing else tells it from a server that would
answer 404. So the gateway makes that first request itself, and clients' requests follow the lists as usual.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._outage_log import OutageLog
from trimtab_gateway.pool.model_client import ModelClient, ModelListError, NoModelList
from trimtab_gateway.pool.models import is_valid_name
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.runtime.tasks import is_cancelled

SERVERS_PER_ROUND = 4
"""Servers that are asked to load an adapter at once. More would fill a large fleet with rarely used adapters."""
CONCURRENT_ROUNDS = 4
"""Adapters that one service loads at once."""
MAX_PENDING = 100
"""Adapters that may wait for their round."""
MAX_MISSES_PER_SECOND = 10
"""Rounds in which no server loads an unlisted name. This bounds the calls that clients' typos cause."""
MAX_SPREAD_MISSES_PER_SECOND = 2
"""The same for listed adapters. It is lower, so that those loaded by hand do not keep a new one from being found."""
REFUSAL_SECONDS = 300.0
"""How long a server that has refused a listed adapter is not asked for it again. Each refusal is in its log."""
RETRY_SECONDS = 1.0
"""The same for a name that no server lists, whose files may be about to arrive."""
MAX_REFUSED_NAMES = 10_000
"""Bounds the memory for refusals."""

log = logging.getLogger("gateway")


@dataclass(slots=True)
class _Refusals:
    """The servers that have not loaded an adapter, and the monotonic time at which that is forgotten."""

    expires_at: float
    endpoints: set[str] = field(default_factory=set)


class AdapterLoader:
    """Loads adapters on one pool's servers.

    Args:
        on_change: called when a server has loaded an adapter, or a round has ended.
    """

    def __init__(
        self, pool: Pool, client: ModelClient, on_change: Callable[[], None], clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self._pool = pool
        self._client = client
        self._on_change = on_change
        self._clock = clock
        self._pending: set[str] = set()
        self._queue: asyncio.Queue[str] = asyncio.Queue()
        self._refusals: dict[str, _Refusals] = {}
        self._miss_times: deque[float] = deque(maxlen=MAX_MISSES_PER_SECOND)
        self._outage_log = OutageLog(log)

    def offer(self, model: str) -> None:
        """Ask a few of the servers that lack a model to load it, unless they have recently refused."""
        if model in self._pending or len(self._pending) >= MAX_PENDING or not is_valid_name(model):
            return
        if self._servers_to_ask(model):
            self._pending.add(model)
            self._queue.put_nowait(model)

    def is_loading(self, model: str) -> bool:
        """Return whether servers are being asked to load a model."""
        return model in self._pending

    async def run(self) -> None:
        """Load the adapters that are offered, until cancelled."""
        turns = asyncio.Semaphore(CONCURRENT_ROUNDS)
        async with asyncio.TaskGroup() as tasks:
            while not is_cancelled():
                tasks.create_task(self._run_round(await self._queue.get(), turns))

    def _servers_to_ask(self, model: str) -> list[Server]:
        """Return the healthy servers that may load a model, or none if too many rounds have been in vain."""
        catalog = self._pool.models
        now = self._clock.monotonic()
        max_misses = MAX_SPREAD_MISSES_PER_SECOND if model in catalog.remembered else MAX_MISSES_PER_SECOND
        if len(self._miss_times) >= max_misses and now - self._miss_times[-max_misses] < 1.0:
            return []
        endpoints = catalog.endpoints_that_may_load(model)
        if (refusals := self._refusals.get(model)) and now < refusals.expires_at:
            endpoints = endpoints - refusals.endpoints
        if not endpoints:
            return []
        healthy = [s for s in self._pool.servers if s.endpoint in endpoints and s.tier is Tier.NORMAL]
        return sorted(healthy, key=lambda server: server.stats.fleet_requests())[:SERVERS_PER_ROUND]

    async def _run_round(self, model: str, turns: asyncio.Semaphore) -> None:
        """Ask some servers to load a model, and remember those that do not."""
        async with turns:
            servers = self._servers_to_ask(model)
            results = await asyncio.gather(*(self._load(server, model) for server in servers))
        if refused := {server.endpoint for server, has_loaded in zip(servers, results, strict=True) if not has_loaded}:
            self._record_refusals(model, refused)
            if not any(results):
                self._miss_times.append(self._clock.monotonic())
        self._pending.discard(model)
        self._on_change()

    async def _load(self, server: Server, model: str) -> bool:
        """Return whether a server has loaded a model. Only its list proves that, as some servers accept any name."""
        try:
            if not await self._client.request_adapter(server.upstream, model):
                return False
            cards = await self._client.fetch(server.upstream)
        except NoModelList:
            return False
        except ModelListError as error:
            self._outage_log.failed(
                "%s: %s did not load the adapter %r: %s", self._pool.policy, server.endpoint, model, error
            )
            return False
        self._outage_log.succeeded("%s: adapters are loaded again", self._pool.policy)
        self._pool.models.record(server.endpoint, cards)
        self._on_change()
        return model in cards

    def _record_refusals(self, model: str, endpoints: set[str]) -> None:
        """Keep servers from being asked for a model for a while."""
        now = self._clock.monotonic()
        refusals = self._refusals.pop(model, None)
        if refusals is None or now >= refusals.expires_at:
            is_listed = model in self._pool.models.remembered
            refusals = _Refusals(now + (REFUSAL_SECONDS if is_listed else RETRY_SECONDS))
        refusals.endpoints |= endpoints
        self._refusals[model] = refusals
        if len(self._refusals) > MAX_REFUSED_NAMES:
            del self._refusals[next(iter(self._refusals))]
