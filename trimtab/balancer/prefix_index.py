"""An estimate of one server's prefix cache: an LRU set of the prompt blocks that were sent to it."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence

from trimtab.balancer.prompt import BLOCK_ENDS

_BLOCK_BYTES = tuple(end - start for start, end in zip((0, *BLOCK_ENDS), BLOCK_ENDS, strict=False))


class PrefixIndex:
    """The prompt blocks that a server is expected to have cached. The selector's lock guards it.

    Attributes:
        capacity_bytes: how much prompt text the server's KV cache holds.
        max_blocks: a further limit, which bounds this process's memory.
        valid_since: the Unix time at which the server last started. Earlier prompts are not in its cache.
    """

    __slots__ = ("_blocks", "_size_bytes", "capacity_bytes", "max_blocks", "valid_since")

    def __init__(self, valid_since: float = 0.0) -> None:
        self._blocks: OrderedDict[str, int] = OrderedDict()  # hash -> size in bytes, least recently used first
        self._size_bytes = 0
        self.capacity_bytes = 0
        self.max_blocks = 0
        self.valid_since = valid_since

    def __len__(self) -> int:
        return len(self._blocks)

    def cached_bytes(self, hashes: Sequence[str]) -> int:
        """Return the length of the longest cached prefix of a prompt.

        This is a binary search, because a block is never evicted before the blocks that follow it.
        """
        if not hashes or hashes[0] not in self._blocks:
            return 0
        cached = 1
        uncached = len(hashes)
        while cached < uncached:
            middle = (cached + uncached) // 2
            if hashes[middle] in self._blocks:
                cached = middle + 1
            else:
                uncached = middle
        return BLOCK_ENDS[cached - 1]

    def add(self, hashes: Sequence[str]) -> None:
        """Mark a prompt's blocks as recently used. Its end is evicted first, as in vLLM."""
        blocks = self._blocks
        for position in reversed(range(len(hashes))):
            block = hashes[position]
            if block in blocks:
                blocks.move_to_end(block)
            else:
                blocks[block] = _BLOCK_BYTES[position]
                self._size_bytes += _BLOCK_BYTES[position]
        self.evict()

    def discard(self, hashes: Sequence[str]) -> None:
        """Forget these blocks."""
        for block in hashes:
            self._size_bytes -= self._blocks.pop(block, 0)

    def evict(self) -> None:
        """Drop the least recently used blocks until the index is within its limits."""
        while self._blocks and (self._size_bytes > self.capacity_bytes or len(self._blocks) > self.max_blocks):
            self._size_bytes -= self._blocks.popitem(last=False)[1]

    def clear(self) -> None:
        """Forget all blocks."""
        self._blocks.clear()
        self._size_bytes = 0
