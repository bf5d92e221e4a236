"""The prefix cache of a simulated model server."""

from collections import OrderedDict
from collections.abc import Sequence
from itertools import takewhile


class PrefixCache:
    """The prompt blocks in a server's KV cache, managed as vLLM manages them.

    A block's ID stands for the whole prompt up to the end of that block. Running requests pin their blocks, and share
    those that they have in common. An unpinned block stays until its space is needed, least recently used first.

    Args:
        block_tokens: the size of a block.
    """

    def __init__(self, block_tokens: int) -> None:
        self.block_tokens = block_tokens
        self._pin_counts: dict[int, int] = {}
        self._evictable: OrderedDict[int, None] = OrderedDict()

    @property
    def total_pinned_tokens(self) -> int:
        """The size of all blocks that running requests hold."""
        return self.block_tokens * len(self._pin_counts)

    def cached_tokens(self, blocks: Sequence[int]) -> int:
        """Return the length of the prompt's prefix that needs no prefill."""
        cached = takewhile(lambda block: block in self._pin_counts or block in self._evictable, blocks)
        return self.block_tokens * sum(1 for _ in cached)

    def pinned_tokens(self, blocks: Sequence[int]) -> int:
        """Return how much of the prompt is held by running requests."""
        return self.block_tokens * sum(block in self._pin_counts for block in blocks)

    def pin(self, blocks: Sequence[int]) -> None:
        """Add the blocks of a request that starts, and protect them from eviction."""
        for block in blocks:
            self._evictable.pop(block, None)
            self._pin_counts[block] = self._pin_counts.get(block, 0) + 1

    def unpin(self, blocks: Sequence[int]) -> None:
        """Release the blocks of a request that stops. The end of its prompt will be evicted before the start."""
        for block in reversed(blocks):
            self._pin_counts[block] -= 1
            if not self._pin_counts[block]:
                del self._pin_counts[block]
                self._evictable[block] = None

    def evict_to_fit(self, free_tokens: float) -> list[int]:
        """Evict unpinned blocks until the rest fit into the space that running requests leave free, and return them."""
        evicted = []
        while self._evictable and len(self._evictable) * self.block_tokens > free_tokens:
            evicted.append(self._evictable.popitem(last=False)[0])
        return evicted
