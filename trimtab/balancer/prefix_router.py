"""Cache-aware choice of an LLM server. This module does no I/O, and the selector's lock guards its state.

A request goes to the server with the lowest

    (work in flight + MISS_WEIGHT x uncached bytes of this prompt) x sqrt(requests in flight + 1)

A request's work is its uncached bytes plus a small share of all its bytes, and counts until its response ends. So a
conversation stays where it is cached, a new prompt goes to the least loaded server, and `popular_prefixes` spreads a
system prompt. Latency plays no part, because it reflects the length of the response.
"""

import secrets
import sys
from bisect import bisect
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from hashlib import sha256
from math import inf, sqrt
from statistics import median_low
from typing import NamedTuple

from trimtab import contract
from trimtab.balancer.affinity import rendezvous_order
from trimtab.balancer.health import FAILURE_FACTOR, Endpoint
from trimtab.balancer.popular_prefixes import PopularPrefixes
from trimtab.balancer.prefix_index import BlockHolders, PrefixIndex
from trimtab.balancer.prompt import BLOCK_ENDS, Prompt
from trimtab.balancer.ranks import rank_name
from trimtab.balancer.weighted_table import WeightedTable
from trimtab.errors import NoEndpoints

MISS_WEIGHT = 16
"""An uncached byte costs as much as this many bytes of work in flight. Higher means more cache hits, less balance.

At 8, the imbalance after a burst through several gateways made prefixes spill over and evict each other.
"""
MAX_IMBALANCE = 8
"""The Python client skips a server that has this many times the requests of another, each counted with the new one.

A process with few requests never sees that a prefix is hot, so many of them would put 40 requests on one server.
"""
CACHED_WORK_DIVISOR = 16
"""A cached byte is this many times less work than an uncached one, since it only slows down decoding."""
BYTES_PER_TOKEN = 4
"""Converts a server's cache size to prompt bytes. It is typical of English text and code."""
DEFAULT_CACHE_TOKENS = 500_000
"""The assumed cache size if no server reports one. Being off by a factor of two costs about a tenth of the goodput."""
MAX_INDEX_BLOCKS = 300_000
"""Blocks in all servers' indexes together, which take up to about 55 MB, and a fifth more in a gateway."""
MAX_STORED_RESPONSES = 100_000
"""Stored responses whose server is remembered, which take up to about 18 MB."""
MAX_UNSENT_RECORDS = 2_000
"""Records that wait for Redis. During an outage, the oldest ones are dropped."""
MIN_FAILURES = 0.5
"""The failure score from which a server is avoided. Below it, the server gets requests again, to test its recovery."""


class Record(NamedTuple):
    """A fact that clients share: a server has a prompt's blocks, lacks them, has stored a response, or was reset."""

    endpoint: str
    hashes: tuple[str, ...] = ()
    response: str = ""
    is_cached: bool = True
    is_reset: bool = False


@dataclass(frozen=True, slots=True)
class Placement:
    """How a prompt was routed.

    Attributes:
        prompt_bytes: the prompt's size.
        cached_bytes: the part of it that the chosen server is expected to have cached.
        is_pinned: whether only this server can answer, because it has the stored response that the request refers to.
        new_blocks: the hashes that this request added to the server's index.
        prefix: identifies the cached part; empty if there is none.
    """

    prompt_bytes: int
    cached_bytes: int
    is_pinned: bool = False
    new_blocks: tuple[str, ...] = ()
    prefix: str = ""

    @property
    def work(self) -> int:
        """The request's work in bytes."""
        return self.prompt_bytes - self.cached_bytes + self.prompt_bytes // CACHED_WORK_DIVISOR


class PrefixRouter:
    """The prefix indexes of all servers, the locations of stored responses, and the choice based on them.

    Args:
        secret: mixed into the hash key, and never sent to Redis.

    Attributes:
        enabled: whether the ranking asks for cache-aware routing.
        salt: the random part of the hash key, which all clients of a policy agree on through Redis.
        key: the key of all hashes.
        holders: the servers that have each block. Only a gateway's router fills it.
        popular: the prefixes that are worth a copy.
        unsent: this client's records that other clients have not been told yet.
        memory_share: the part of `MAX_INDEX_BLOCKS` and `MAX_STORED_RESPONSES` that this router may use, in a process
            that serves several policies. It applies from the next ranking.
    """

    def __init__(self, random: Callable[[], float], secret: bytes = b"") -> None:
        self._random = random
        self._secret = secret
        self._indexes: dict[str, PrefixIndex] = {}
        self._responses: OrderedDict[str, str] = OrderedDict()
        self.holders = BlockHolders()
        self.popular = PopularPrefixes()
        self.enabled = False
        self.memory_share = 1.0
        self.unsent: deque[Record] = deque(maxlen=MAX_UNSENT_RECORDS)
        self.salt = ""
        self.key = b""
        self.adopt_salt(secrets.token_hex(16))

    def adopt_salt(self, salt: str) -> None:
        """Switch to another salt, and forget everything that was hashed with the previous one."""
        self.salt = salt
        self.key = sha256(salt.encode() + b" " + self._secret).digest()
        self.unsent.clear()
        self._responses.clear()
        for index in self._indexes.values():
            index.clear()

    def install(self, rows: Sequence[contract.Endpoint], settings: contract.GatewaySettings, *, by_rank: bool) -> None:
        """Size each index by a new ranking, and drop the indexes of servers that have left or restarted.

        Args:
            by_rank: whether each data-parallel rank gets an index of its own, as in a gateway.
        """
        self.enabled = settings.prefix_aware
        reported = [row.cache_tokens for row in rows if row.cache_tokens]
        typical_tokens = median_low(reported) if reported else DEFAULT_CACHE_TOKENS
        engine_counts = [(row.engines or 1) if by_rank else 1 for row in rows]
        max_blocks = int(self.memory_share * MAX_INDEX_BLOCKS) // (sum(engine_counts) or 1)
        indexes = {}
        for row, engines in zip(rows, engine_counts, strict=True) if self.enabled else ():
            # An offloaded cache also has copies of the blocks in GPU memory, so the two do not add up.
            tokens = max(row.cache_tokens or typical_tokens, settings.offloaded_cache_tokens or 0)
            names = [row.endpoint]
            if engines > 1:
                indexes[row.endpoint] = PrefixIndex()  # stays empty, and lets the server's stored responses be recorded
                names = [rank_name(row.endpoint, number) for number in range(engines)]
            for name in names:
                index = self._indexes.get(name)
                started_at = row.serving_since or 0.0
                if index is None or started_at > index.valid_since:
                    index = PrefixIndex(started_at, name, self.holders if by_rank else None)
                index.capacity_bytes = BYTES_PER_TOKEN * tokens // engines
                index.is_size_known = bool(row.cache_tokens or settings.offloaded_cache_tokens)
                index.max_blocks = max_blocks
                index.evict()
                indexes[name] = index
        for name, index in self._indexes.items():
            if indexes.get(name) is not index:
                index.clear()
        self._indexes = indexes

    def index_of(self, endpoint: Endpoint) -> PrefixIndex | None:
        """Return the index of a server or a rank; None if cache-aware routing is off."""
        return self._indexes.get(endpoint.name)

    def block_count(self) -> int:
        """Return the number of blocks in all indexes."""
        return sum(map(len, self._indexes.values()))

    def cached_bytes(self, endpoint: Endpoint, prompt: Prompt) -> int:
        """Return how much of a prompt a server is expected to have cached."""
        index = self._indexes.get(endpoint.name)
        return 0 if index is None else index.cached_bytes(prompt.hashes)

    def server_of_response(self, response: str) -> str | None:
        """Return the endpoint that has stored the response with this hash, or None if it is unknown."""
        return self._responses.get(response)

    def pinned_server(self, table: WeightedTable, prompt: Prompt, exclude: Collection[str]) -> list[Endpoint]:
        """Return the server that stores the response that a prompt refers to, as a list of one; empty if none does."""
        holder = self.server_of_response(prompt.previous_response)
        if holder is None or holder in exclude:
            return []
        return [endpoint for endpoint in table.endpoints if endpoint.name == holder]

    def candidates(
        self, table: WeightedTable, prompt: Prompt, exclude: Collection[str], too_fast: Sequence[Endpoint]
    ) -> list[Endpoint]:
        """Return the servers that may get a prompt, with weight 0 as a last resort. May raise `NoEndpoints`.

        An implausibly fast server competes only for an equal share of the prompts, and for those that it alone has.
        """
        allowed = [e for e in table.serving if e.name not in exclude]
        allowed = allowed or [e for e in table.unweighted if e.name not in exclude]
        if not allowed:
            raise NoEndpoints(excluded=frozenset(exclude) if table.endpoints else ())
        suspects = [endpoint for endpoint in too_fast if endpoint in allowed]
        others = [endpoint for endpoint in allowed if endpoint not in suspects] if suspects else []
        if not others or self._random() * len(allowed) < len(suspects):
            return allowed
        best_elsewhere = max(self.cached_bytes(endpoint, prompt) for endpoint in others)
        return others + [endpoint for endpoint in suspects if self.cached_bytes(endpoint, prompt) > best_elsewhere]

    def choose(self, fleet: Sequence[Endpoint], prompt: Prompt, session: str | None, now: float) -> Endpoint:
        """Return the server with the lowest cost for a prompt. A session key only breaks ties."""
        most_requests = _request_bound(fleet, now)
        candidates = [endpoint for endpoint in fleet if endpoint.fleet_requests() <= most_requests]
        credited = self._credited_bytes(candidates, prompt, now)
        costs = [
            prompt_cost(endpoint, prompt.size_bytes, credited_bytes, fleet, now)
            for endpoint, credited_bytes in zip(candidates, credited, strict=True)
        ]
        lowest = min(costs)
        cheapest = [endpoint for endpoint, cost in zip(candidates, costs, strict=True) if cost == lowest]
        if session and len(cheapest) > 1:
            return rendezvous_order(session, cheapest)[0]
        return cheapest[int(self._random() * len(cheapest))]

    def _credited_bytes(self, fleet: Sequence[Endpoint], prompt: Prompt, now: float) -> Sequence[int]:
        """Return how much of a prompt counts as cached on each server."""
        cached = [self.cached_bytes(endpoint, prompt) for endpoint in fleet]
        if min(cached) == max(cached):
            return cached
        idle = [
            position
            for position, endpoint in enumerate(fleet)
            if endpoint.fleet_requests() <= 0 and endpoint.fleet_failures(now) < MIN_FAILURES
        ]
        return self.popular.credit_copies(prompt.prefix_hash(max(cached)), fleet, cached, idle)

    def place(self, endpoint: Endpoint, prompt: Prompt, now: float, *, is_pinned: bool) -> Placement:
        """Record that a prompt goes to this server, and return what that is expected to cost."""
        cached_bytes = self.cached_bytes(endpoint, prompt)
        self.record(Record(endpoint.name, prompt.hashes), now)
        new_blocks = prompt.hashes[bisect(BLOCK_ENDS, cached_bytes) :]
        prefix = prompt.prefix_hash(cached_bytes)
        self.popular.record_start(endpoint, prefix)
        return Placement(prompt.size_bytes, cached_bytes, is_pinned, new_blocks, prefix)

    def retract(self, endpoint: Endpoint, placement: Placement) -> None:
        """Record that a server did not process a prompt, so that a retry is not drawn back to it."""
        self.record(Record(endpoint.name, placement.new_blocks, is_cached=False))

    def record(self, record: Record, now: float = 0.0) -> None:
        """Apply one of this client's own records, and queue it for the other clients."""
        if record.hashes or record.response or record.is_reset:
            self.apply(record, now)
            self.unsent.append(record)

    def apply(self, record: Record, used_at: float, recorded_at: float | None = None) -> None:
        """Add a record to the index, unless its server is unknown or has restarted since.

        Args:
            used_at: when the record was made, on this process's monotonic clock.
            recorded_at: the same as a Unix time, if another client made it.
        """
        index = self._indexes.get(record.endpoint)
        if index is None:
            return
        if record.response:
            self._responses[record.response] = sys.intern(record.endpoint)
            while len(self._responses) > self.memory_share * MAX_STORED_RESPONSES:
                self._responses.popitem(last=False)
        elif record.is_reset:
            index.clear()
        elif not record.is_cached:
            index.discard(record.hashes)
        elif recorded_at is None or recorded_at >= index.valid_since:
            index.add(record.hashes, used_at)


def _request_bound(fleet: Sequence[Endpoint], now: float) -> float:
    """Return the most requests in flight with which a server may still get a prompt. See `MAX_IMBALANCE`."""
    fewest = inf
    for endpoint in fleet:
        if (requests := endpoint.fleet_requests()) < fewest and endpoint.fleet_failures(now) < MIN_FAILURES:
            fewest = requests
    return MAX_IMBALANCE * (fewest + 1) - 1


def prompt_cost(endpoint: Endpoint, size_bytes: int, cached_bytes: int, fleet: Sequence[Endpoint], now: float) -> float:
    """Return the cost of sending a prompt to one server of a fleet, which has `cached_bytes` of it cached."""
    uncached_bytes = max(size_bytes - cached_bytes, 1)
    work = endpoint.work + endpoint.shared_work
    requests = endpoint.fleet_requests()
    failures = endpoint.fleet_failures(now)
    penalty = 1.0
    if failures >= MIN_FAILURES:
        # A failing server is idle and may still have the prompt cached, but neither must make it the cheapest.
        work = max(work, _mean(other.work + other.shared_work for other in fleet))
        requests = max(requests, _mean(other.fleet_requests() for other in fleet))
        uncached_bytes = max(uncached_bytes, size_bytes // CACHED_WORK_DIVISOR)
        penalty = FAILURE_FACTOR**failures
    return (work + MISS_WEIGHT * uncached_bytes) * sqrt(requests + 1) * penalty


def _mean(values: Iterable[float]) -> float:
    """Return the arithmetic mean of at least one value."""
    listed = list(values)
    return sum(listed) / len(listed)
