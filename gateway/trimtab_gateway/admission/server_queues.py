"""Matches the requests that wait for an LLM server with the servers' windows. This module does no I/O.

A request chooses its server once, when it arrives, so a round costs little for each request that waits. It moves only
to a server with room, and looks at each such server once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from trimtab_gateway.admission.permits import Claim
from trimtab_gateway.admission.timing import Need
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.pool.pool import Engine, Tier
from trimtab_gateway.scheduling.scheduler import Scheduler

CLAIMS_PER_ROUND = 32
"""Bounds each kind of work in a round: claims for slots, claims for full servers, and searches for one with room."""
MAX_DETOUR_FACTOR = 1.25
"""A request moves only if its prefill grows by at most this factor. More would spread the prefixes."""


class ServerQueues:
    """The choice of a server for each waiting request.

    In the methods' arguments, `taken` is the part of each resource that is held.

    Attributes:
        has_unsearched: whether the last round ended before every request could look for a server with room.
    """

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._pool = scheduler.pool
        self.has_unsearched = False

    def enqueue(self, waiter: Waiter, taken: Mapping[str, float]) -> bool:
        """Choose a request's server, and return whether any can answer it."""
        server = self._scheduler.choose(waiter.request, waiter.prompt)
        if server is not None:
            self._assign(waiter, server, has_room=taken[waiter.resource_at(server)] < 1.0)
        return server is not None

    def keep_enqueued(self, waiter: Waiter, taken: Mapping[str, float]) -> bool:
        """Choose again if a request's server has left or its tier has changed, and return whether it has a server."""
        server = waiter.server
        if server is None or self._pool.engine(server.name) is not server or server.tier != waiter.server_tier:
            return self.enqueue(waiter, taken)
        return True

    def cancel_reservation(self, waiter: Waiter) -> None:
        """Stop counting a request's work on its server, because it has been sent, has left or has to wait."""
        if waiter.server is not None:
            waiter.server.stats.work -= waiter.reserved_work
            waiter.reserved_work = 0

    def move_within(
        self, waiter: Waiter, engines: Sequence[Engine], max_detour_factor: float = MAX_DETOUR_FACTOR
    ) -> Engine | None:
        """Move a request to the best of these engines and return that, unless it loses much of the request's cache."""
        best = self._scheduler.choose(waiter.request, waiter.prompt, among=engines) if engines else None
        if best is None or waiter.server is None:
            return None
        is_pinned = waiter.prompt is not None and waiter.prompt.previous_response
        work_on = self.uncached_bytes if waiter.yield_reason else self._prefill_work  # slow GPUs are spare capacity too
        most_work = max_detour_factor * work_on(waiter, waiter.server)
        if best is not waiter.server and (is_pinned or work_on(waiter, best) > most_work):
            return None
        self._assign(waiter, best, has_room=False)
        return best

    def claims(
        self, waiters: Iterable[Waiter], taken: dict[str, float], claim_of: Callable[[Waiter], Claim], *, may_move: bool
    ) -> list[tuple[Waiter, Claim]]:
        """Return the claims of the requests that have room, and of the first one at some of the full servers.

        Args:
            waiters: in the order of their rank, each with a server.
            taken: the claims are added to it.
            claim_of: returns a request's claim on its server's window.
        """
        serving = [server for server in self._pool.serving_engines() if server.tier is Tier.NORMAL] if may_move else []
        free_by_need: dict[Need, set[Engine]] = {}
        contested: set[str] = set()
        searches = 0
        bids = []
        for waiter in waiters:
            server = waiter.server
            assert server is not None  # noqa: S101 - `enqueue` has set it
            free = free_by_need.get(waiter.need)
            if free is None:
                free = free_by_need[waiter.need] = {s for s in serving if taken[waiter.resource_at(s)] < 1.0}
            if taken[waiter.resource_at(server)] >= 1.0 and not (waiter.is_gated or free <= waiter.declined):
                searches += 1
                if searches <= CLAIMS_PER_ROUND:
                    server = self._move_to_free_server(waiter, server, free)
            resource = waiter.resource_at(server)
            # A request that is not streamed must not pass a stream that outranks it either.
            is_outranked = resource in contested or server.name in contested
            if is_outranked or taken[resource] >= 1.0:
                self.cancel_reservation(waiter)
                contested.add(resource)
                # The first denied claim keeps its request's place among those of other gateways.
                if is_outranked or len(contested) > CLAIMS_PER_ROUND:
                    continue
            waiter.uncached_bytes = self.uncached_bytes(waiter, server)
            claim = claim_of(waiter)
            bids.append((waiter, claim))
            taken[resource] += claim.weight
            if taken[resource] >= 1.0:
                free.discard(server)
        self.has_unsearched = searches > CLAIMS_PER_ROUND
        return bids

    def _move_to_free_server(self, waiter: Waiter, current: Engine, free: set[Engine]) -> Engine:
        """Return the best of the servers with room if that loses little cache, and otherwise the current one."""
        untried = free - waiter.declined
        candidates = [current, *(server for server in self._pool.engines if server in untried)]
        best = self._scheduler.choose(waiter.request, waiter.prompt, among=candidates, full=(current.name,))
        most_work = MAX_DETOUR_FACTOR * self._prefill_work(waiter, current)
        if best is None or best is current or self._prefill_work(waiter, best) > most_work:
            waiter.declined |= untried
            return current
        self._assign(waiter, best, has_room=True)
        return best

    def _assign(self, waiter: Waiter, server: Engine, *, has_room: bool) -> None:
        """Set a request's server. If it is about to be sent there, its work counts, so that a burst spreads out.

        The work of requests that have to wait does not count. Many are refused, and it would spread the prefixes.
        """
        self.cancel_reservation(waiter)
        waiter.server = server
        waiter.server_tier = server.tier
        waiter.uncached_bytes = self.uncached_bytes(waiter, server)
        if has_room and waiter.prompt is not None and not waiter.is_gated:
            waiter.reserved_work = waiter.uncached_bytes
            server.stats.work += waiter.reserved_work

    def _prefill_work(self, waiter: Waiter, server: Engine) -> float:
        """Return a request's uncached bytes on a server, weighted by how slow that is."""
        slowdowns = self._pool.slowdowns(waiter.arrived_at)
        return self.uncached_bytes(waiter, server) * slowdowns.get(server.endpoint, 1.0)

    def uncached_bytes(self, waiter: Waiter, server: Engine) -> int:
        """Return the part of a request's prompt that a server would have to process."""
        prompt = waiter.prompt
        if prompt is None:
            return waiter.request.body_bytes
        return prompt.size_bytes - self._pool.state.cached_bytes(server.stats, prompt)
