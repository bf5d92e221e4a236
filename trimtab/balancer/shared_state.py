"""The gateway's interface to the balancer. It is internal to Trimtab, and may change in any release.

The gateway decides for itself which servers exist and which one gets a request. It uses the balancer to read the
ranking, to keep each server's load, failures and cached prefixes, and to share those with other clients through Redis.
"""

import logging
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from math import inf
from random import Random
from typing import Any

from trimtab import contract
from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._outage_log import OutageLog
from trimtab.balancer.affinity import endpoint_for_key, rendezvous_order
from trimtab.balancer.asynchronous import AsyncBalancer
from trimtab.balancer.base import (
    RESPONSE_RECORD_POLL_SECONDS,
    RESPONSE_RECORD_WAIT_SECONDS,
    Status,
    awaits_response_record,
    log,
)
from trimtab.balancer.health import Endpoint as EndpointStats
from trimtab.balancer.prefix_index import PrefixIndex
from trimtab.balancer.prefix_router import (
    BYTES_PER_TOKEN,
    MIN_FAILURES,
    MISS_WEIGHT,
    Record,
    prompt_cost,
)
from trimtab.balancer.prompt import Prompt, PromptSource, hash_response_id
from trimtab.balancer.ranking_cache import State
from trimtab.balancer.ranks import Rank
from trimtab.balancer.retries import REFUSAL_STATUSES, RetryBudget
from trimtab.balancer.selector import DEFAULT_CHOICES, REFRESH_SECONDS, Selector
from trimtab.balancer.ticket import Ticket

__all__ = [
    "BYTES_PER_TOKEN",
    "DEFAULT_CHOICES",
    "MIN_FAILURES",
    "MISS_WEIGHT",
    "REFRESH_SECONDS",
    "REFUSAL_STATUSES",
    "RESPONSE_RECORD_POLL_SECONDS",
    "RESPONSE_RECORD_WAIT_SECONDS",
    "EndpointStats",
    "PrefixIndex",
    "SharedState",
    "Ticket",
    "endpoint_for_key",
    "prompt_cost",
    "rendezvous_order",
]


class SharedState(AsyncBalancer):
    """The ranking and the per-server statistics of one policy. Use it from one event loop.

    Args:
        redis: an asyncio client; None to share nothing.
        prefix_key: a secret that is mixed into the hashes of prompts.
        expects_ranking: whether a controller publishes one, so that its absence is a fault.

    Attributes:
        cached_bytes: returns how much of a prompt a server is expected to have cached.
        credit_copies: adds the part of a popular prefix that other requests pay for.
        index_of: returns the prefix index of a server or a rank, if it has one.
    """

    def __init__(
        self,
        policy: str,
        redis: Any = None,
        *,
        prefix_key: str = "",
        expects_ranking: bool = True,
        clock: Clock = SYSTEM_CLOCK,
    ) -> None:
        self._clock = clock
        super().__init__(policy, redis, prefix_key=prefix_key)
        self.expects_ranking = expects_ranking
        self._session.outage_log = OutageLog(log, logging.DEBUG)  # the gateway logs `status().fault` itself
        self.cached_bytes = self._selector.prefixes.cached_bytes
        self.credit_copies = self._selector.prefixes.popular.credit_copies
        self.index_of = self._selector.prefixes.index_of

    def _new_selector(self, choices: int, prefix_key: bytes) -> Selector:
        """Create the selector on the given clock. Setting that later would leave the session with system timestamps."""
        selector = Selector(choices=choices, clock=self._clock.monotonic, prefix_key=prefix_key)
        selector.unix_time = self._clock.time
        return selector

    # The ranking

    def follow_ranking(self, on_change: Callable[[], None]) -> None:
        """Call `on_change` for each new ranking and when its weights expire, instead of installing its endpoints."""
        self._ranking_cache.on_change = on_change

    @property
    def ranking(self) -> contract.Ranking | None:
        """The last ranking that was read."""
        return self._ranking_cache.ranking

    @property
    def have_weights_expired(self) -> bool:
        """Whether the ranking is too old for its weights to apply."""
        return self._ranking_cache.state is State.UNIFORM

    @property
    def has_tried_redis(self) -> bool:
        """Whether the first attempt to read the ranking has ended, with any result."""
        has_read = self._ranking_cache.unread_seconds(self._selector.clock()) < inf
        return has_read or bool(self._session.error) or self._redis is None

    def status(self) -> Status:
        """Return a snapshot of the ranking, the in-flight counts and any current problem."""
        status = super().status()
        return status if self.expects_ranking else replace(status, fault=self._session.error)

    # The servers

    def install(self, rows: Sequence[contract.Endpoint], settings: contract.GatewaySettings) -> Sequence[EndpointStats]:
        """Replace the servers, and return their statistics in the same order. Known servers keep theirs."""
        self._selector.configure(rows, settings, by_rank=True)
        total = sum(row.weight for row in rows) or 1.0
        utilisation = None if self.ranking is None else self.ranking.utilisation
        self._selector.install(((row.endpoint, row.weight / total) for row in rows), utilisation)
        all_stats = self._selector.table.endpoints
        self._selector.ranks = {
            stats.name: self._resized_ranks(stats, row.engines)
            for row, stats in zip(rows, all_stats, strict=True)
            if row.engines
        }
        return all_stats

    def _resized_ranks(self, stats: EndpointStats, count: int) -> Sequence[Rank]:
        """Return this many ranks of a server. Those that it already has keep their load."""
        known = self._selector.ranks.get(stats.name, ())[:count]
        return [*known, *(Rank(stats, number) for number in range(len(known), count))]

    def ranks_of(self, stats: EndpointStats) -> Sequence[EndpointStats]:
        """Return the statistics of a server's data-parallel ranks; empty if it has a single engine."""
        return self._selector.ranks.get(stats.name, ())

    def compare_with(self, neighbours: Sequence[EndpointStats]) -> None:
        """Set the servers of other policies that also count when outliers are detected."""
        self._selector.neighbours = tuple(neighbours)

    def refresh_if_due(self, now: float) -> bool:
        """Recompute the fleet-wide statistics if they are old, and return whether that was done."""
        return self._selector.refresh_if_due(now)

    def is_implausibly_fast(self, stats: EndpointStats) -> bool:
        """Return whether a server ends its requests far sooner than the others, without a recognized failure."""
        return stats in self._selector.too_fast

    # Load

    @property
    def own_in_flight(self) -> float:
        """This process's requests in flight."""
        return self._selector.held

    @property
    def client_id(self) -> str:
        """The name of this client's row in `Keys.inflight`."""
        return self._session.heartbeat.client

    @property
    def client_count(self) -> int:
        """The clients that share their load, including this one."""
        return max(self._session.heartbeat.clients, 1)

    @property
    def retry_budget(self) -> RetryBudget:
        """The budget for retrying requests that a server has refused."""
        return self._selector.retry_budget

    @property
    def peer_load_confidence(self) -> float:
        """The probability with which a choice should use the other clients' load, which falls as that ages."""
        return self._selector.peer_load_confidence

    def draw_weigher(self, use_peer_load: bool) -> Callable[[EndpointStats], float]:
        """Return a function for how often to draw a server for comparison, where 1 is average in any policy."""
        by_cost = use_peer_load and not self._selector.is_idle()
        average = self._average_scale(by_cost)
        return (lambda stats: average / stats.scale) if by_cost else (lambda stats: average / stats.inverse_weight)

    def load_cost(self, stats: EndpointStats, now: float, use_peer_load: bool) -> float:
        """Return the cost of one more request on a server, in units that are comparable between policies."""
        return self._selector.cost(stats, now, use_peer_load) / self._average_scale(use_peer_load)

    def _average_scale(self, use_peer_load: bool) -> float:
        """Return the factor by which the weight of an average server enters its cost."""
        table = self._selector.table
        count = len(table.serving) or 1
        return float(count**table.weight_exponent if use_peer_load else count)

    def needs_no_comparison(self, stats: EndpointStats, now: float, use_peer_load: bool) -> bool:
        """Return whether a server that was drawn first should be taken, because it is idle and healthy."""
        return self._selector.needs_no_comparison(stats, now, use_peer_load)

    def is_heavily_penalized(self, stats: EndpointStats, now: float, use_peer_load: bool) -> bool:
        """Return whether a server is so slow or failing that more servers should be considered."""
        return self._selector.is_heavily_penalized(stats, now, use_peer_load)

    def open_ticket(self, stats: EndpointStats, prompt: Prompt | None, now: float) -> Ticket:
        """Count a request as in flight on a server, and its prompt as cached there."""
        if prompt is None or not self._selector.prefixes.enabled:
            return self._selector.open_ticket(stats, 1, now)
        server = stats.server if isinstance(stats, Rank) else stats
        is_pinned = self.server_of_previous_response(prompt) in (stats.name, server.name)
        return self._selector.open_ticket_for_prompt(stats, prompt, 1, now, is_pinned=is_pinned)

    def release_load(self, ticket: Ticket) -> None:
        """Stop counting a request as in flight. Its ticket must still be released, with the outcome."""
        self._selector.release_load(ticket)

    def release_answered(self, ticket: Ticket, status: int, seconds: float) -> None:
        """Release the ticket of a request that its server has answered in this time, which leaves out the transfer."""
        self._selector.release_with_status(ticket, status, seconds)

    def release_unanswered(self, ticket: Ticket) -> None:
        """Release the ticket of a request whose client gave up before the first byte of the response."""
        self._selector.release_unanswered(ticket)

    def release_invalid(self, ticket: Ticket) -> None:
        """Release the ticket of a request that any server would have rejected."""
        self._selector.release_invalid(ticket)

    # Prompts and stored responses

    def read_prompt(self, source: PromptSource) -> Prompt | None:
        """Hash a request's prompt. Return None if it is unreadable, or if cache-aware routing is off."""
        return self._selector.read_prompt(source)

    def find_holders(self, prompt: Prompt, count: int, random: Random, among: Collection[str] | None) -> Sequence[str]:
        """Return up to `count` servers or ranks that have most of a prompt, out of all or those named in `among`."""
        return self._selector.prefixes.holders.find_longest(prompt.hashes, count, random, among)

    def index_blocks(self) -> int:
        """Return the number of blocks in the prefix index."""
        return self._selector.prefixes.block_count()

    def clear_index(self, stats: EndpointStats) -> None:
        """Forget the prompts of a server or a rank whose cache has been reset, and tell the other clients."""
        self._selector.prefixes.record(Record(stats.name, is_reset=True))

    def limit_index_memory(self, share: float) -> None:
        """Limit the prefix index to a share of the process's budget, from the next `install`."""
        self._selector.prefixes.memory_share = share

    def record_response(self, endpoint: str, response_id: str) -> None:
        """Remember which server has stored a response, and tell the other clients."""
        self._selector.record_response(endpoint, response_id)

    def stores_response(self, response_id: str) -> bool:
        """Return whether one of the servers is known to have stored this response."""
        prefixes = self._selector.prefixes
        return prefixes.server_of_response(hash_response_id(response_id, prefixes.key)) is not None

    def server_of_previous_response(self, prompt: Prompt) -> str | None:
        """Return the endpoint or the rank that has stored the response that a prompt refers to, if that is known."""
        return self._selector.prefixes.server_of_response(prompt.previous_response)

    def awaits_response_record(self, prompt: Prompt | None) -> bool:
        """Return whether another client may be about to report the stored response that a prompt refers to."""
        return awaits_response_record(self, prompt)
