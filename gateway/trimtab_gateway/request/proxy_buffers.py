"""The budget for the request bodies that Envoy holds in memory. This module is pure.

Envoy keeps a body from its first byte until the response ends, for retries, and also while the request waits. Waiting
thus saves no memory, and a body that does not fit is refused.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable

MAX_BUFFERED_BODY_BYTES = 64 << 20
"""Envoy's `request_body_buffer_limit`. It streams the rest of a larger body."""
SHARE_OF_FREE_MEMORY = 4
"""A service may hold this many times what is left free, so one alone gets 80 %. More leaves less room for others."""
SMALL_REQUESTS_SHARE = 0.02
"""The part of the memory that large uploads leave to small requests. More refuses uploads sooner."""
SMALL_BODY_BYTES = 1 << 20
"""The largest body that may use that part."""
UNKNOWN_SERVICE = "unknown"
"""Stands in for the policy of a request whose body must be read to find it."""
type _Account = tuple[str, int]
"""A policy, and the size class of the bodies if their service is unknown."""


class ProxyBuffers:
    """Divides a proxy's memory by dynamic thresholds, as network switches do: the largest holder is refused first.

    Attributes:
        capacity_bytes: what the proxy's configuration allows; None if it states no limit.
        refused: the requests that did not fit, by policy.
    """

    def __init__(self) -> None:
        self.capacity_bytes: int | None = None
        self.used_bytes = 0
        self.refused: Counter[str] = Counter()
        self._accounts: defaultdict[_Account, int] = defaultdict(int)
        self._charges: dict[Hashable, tuple[_Account, int]] = {}

    def reserve(self, holder: Hashable, policy: str, body_bytes: int, *, copies: int, is_shared: bool) -> bool:
        """Replace a request's reservation, and return whether it fits. One that does not grow always fits.

        Args:
            copies: how often the proxy holds the body.
            is_shared: whether there may be other services, for which room must be left.
        """
        if self.capacity_bytes is None or not body_bytes:
            return True
        size_bytes = copies * min(body_bytes, MAX_BUFFERED_BODY_BYTES)
        # Bodies of unknown services are grouped by size, so that large uploads cannot keep out small requests.
        account = (policy, size_bytes.bit_length() // 2 if policy == UNKNOWN_SERVICE else 0)
        previous = self._charges.get(holder)
        if previous is not None and previous[0] == account and size_bytes <= previous[1]:
            size_change = size_bytes - previous[1]
        else:
            size_change = size_bytes
            if previous is not None:
                self.release(holder)
            free_bytes = self.capacity_bytes - self.used_bytes - size_bytes
            exceeds_share = is_shared and self._accounts[account] + size_bytes > SHARE_OF_FREE_MEMORY * free_bytes
            kept_bytes = SMALL_REQUESTS_SHARE * self.capacity_bytes if body_bytes > SMALL_BODY_BYTES else 0
            if free_bytes < kept_bytes or exceeds_share:
                self.refused[policy] += 1
                return False
        self._charges[holder] = (account, size_bytes)
        self._accounts[account] += size_change
        self.used_bytes += size_change
        return True

    def release(self, holder: Hashable) -> None:
        """Free a request's reservation, if it has one."""
        if charge := self._charges.pop(holder, None):
            account, size_bytes = charge
            self._accounts[account] -= size_bytes
            self.used_bytes -= size_bytes

    def bytes_by_policy(self) -> Counter[str]:
        """Return what the requests of each policy hold. Another thread may call this."""
        totals: Counter[str] = Counter()
        for (policy, _), size_bytes in list(self._accounts.items()):
            totals[policy] += size_bytes
        return totals
