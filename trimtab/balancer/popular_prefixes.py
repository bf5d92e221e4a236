"""Spreads a popular prefix, such as a system prompt: the requests that use it share the cost of copying it.

If one request were charged for the whole copy, the first server to cache the prefix would get all its requests.
"""

from collections import deque
from collections.abc import Sequence

from trimtab.balancer.health import Endpoint

MIN_HOT_REQUESTS = 4
"""A prefix is hot if this many of a server's requests use it. With fewer, a copy may never be used again."""
MIN_HOT_SHARE = 0.25
"""The least share of a server's requests for a hot prefix. With a lower one, the copies evict each other."""
RECENT_PROMPTS = 64
"""The prompts that show how popular a prefix is. With more, longer and rarer prefixes are copied."""
COPY_BYTES_PER_USE = 4096
"""Each recent use pays for this much of a copy on an idle server. More copies long contexts for a few questions."""


class PopularPrefixes:
    """The cached prefixes of this client's last prompts. The selector's lock guards it."""

    def __init__(self) -> None:
        self._recent: deque[str] = deque(maxlen=RECENT_PROMPTS)

    def record_start(self, endpoint: Endpoint, prefix: str) -> None:
        """Count a request that uses a cached prefix, which is empty for a cache miss."""
        self._recent.append(prefix)
        endpoint.prefixes_in_flight[prefix] = endpoint.prefixes_in_flight.get(prefix, 0) + 1

    def record_end(self, endpoint: Endpoint, prefix: str) -> None:
        """Stop counting such a request as in flight."""
        if remaining := endpoint.prefixes_in_flight.pop(prefix, 1) - 1:
            endpoint.prefixes_in_flight[prefix] = remaining

    def credit_copies(
        self, prefix: str, fleet: Sequence[Endpoint], cached: Sequence[int], idle: Sequence[int]
    ) -> Sequence[int]:
        """Return each server's cached bytes, plus the part of a copy that other requests pay for.

        A copy on a busy server delays its requests, so only those in flight on a hot prefix share that cost. On an idle
        server, the recent uses pay too.

        Args:
            prefix: the longest one that any server has of the prompt.
            cached: how many bytes of the prompt each server has.
            idle: the positions of the working servers without requests.
        """
        longest_bytes = max(cached)
        sharers = _count_sharers(fleet[cached.index(longest_bytes)], prefix)
        credited = [longest_bytes - (longest_bytes - cached_bytes) // sharers for cached_bytes in cached]
        best_idle_bytes = max(map(cached.__getitem__, idle), default=longest_bytes)
        if best_idle_bytes == longest_bytes:
            return credited
        holders = [each for each, cached_bytes in zip(fleet, cached, strict=True) if cached_bytes == longest_bytes]
        if longest_bytes - best_idle_bytes <= self._paid_bytes(prefix, holders):
            for position in idle:
                if cached[position] == best_idle_bytes:
                    credited[position] = longest_bytes
        return credited

    def _paid_bytes(self, prefix: str, holders: Sequence[Endpoint]) -> int:
        """Return the copy that recent uses pay for. A conversation earns none, because its turns never overlap."""
        uses = self._recent.count(prefix)
        own_requests = sum(holder.prefixes_in_flight.get(prefix, 0) for holder in holders)
        # Other clients' prompts are unknown, and assumed to be like this one's.
        peer_requests = sum(holder.fleet_requests() - holder.in_flight for holder in holders) * uses / RECENT_PROMPTS
        return COPY_BYTES_PER_USE * uses if round(own_requests + peer_requests) > 0 else 0


def _count_sharers(holder: Endpoint, prefix: str) -> int:
    """Return the requests that use a prefix on a server if it is hot there, and otherwise 1."""
    requests = holder.prefixes_in_flight.get(prefix, 0)
    return requests if requests >= max(MIN_HOT_REQUESTS, MIN_HOT_SHARE * holder.in_flight) else 1
