"""The tokens that the servers have reported for each tenant's responses."""

from collections import Counter
from collections.abc import Mapping

TOKEN_TYPES = ("input", "output")


class Usage:
    """Counts by policy and tenant. Only tenants that a key has named get here, so clients cannot add series.

    Attributes:
        tokens: by policy, tenant and token type.
        unmetered: the successful responses that have reported no tokens, such as streams without `include_usage`.
    """

    def __init__(self) -> None:
        self.tokens: Counter[tuple[str, ...]] = Counter()
        self.unmetered: Counter[tuple[str, ...]] = Counter()

    def record(self, policy: str, tenant: str, tokens: Mapping[str, int]) -> None:
        """Count one response, with its tokens by type."""
        self.unmetered[policy, tenant] += not tokens
        for token_type, count in tokens.items():
            self.tokens[policy, tenant, token_type] += count
