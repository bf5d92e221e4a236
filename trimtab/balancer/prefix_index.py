"""An estimate of one server's prefix cache: an LRU set of the prompt blocks that were sent to it."""

from bisect import bisect
from collections import OrderedDict
from collections.abc import Collection, Iterable, Sequence
from itertools import groupby
from random import Random

from trimtab.balancer.prompt import BLOCK_ENDS

_BLOCK_BYTES = tuple(end - start for start, end in zip((0, *BLOCK_ENDS), BLOCK_ENDS, strict=False))
_SIZE_BITS = _BLOCK_BYTES[-1].bit_length()
_SIZE_MASK = (1 << _SIZE_BITS) - 1


class BlockHolders:
    """The inverse of a fleet's prefix indexes: the servers that have each block."""

    def __init__(self) -> None:
        self._names: dict[str, tuple[str, ...]] = {}

    def __len__(self) -> int:
        return len(self._names)

    def add(self, blocks: Iterable[str], holder: tuple[str]) -> None:
        """Note that a server has these blocks. Most blocks have one holder, and share its tuple to save memory."""
        for block in blocks:
            self._names[block] = self._names.get(block, ()) + holder

    def remove(self, blocks: Iterable[str], name: str) -> None:
        """Note that a server no longer has these blocks."""
        for block in blocks:
            names = self._names.pop(block)
            if len(names) > 1:
                position = names.index(name)
                self._names[block] = names[:position] + names[position + 1 :]

    def find_longest(
        self, hashes: Sequence[str], count: int, random: Random, among: Collection[str] | None = None
    ) -> Sequence[str]:
        """Return the `count` servers that have most of a prompt, or fewer. Chance decides between equal ones."""

        def holders_of(block: str) -> Sequence[str]:
            names = self._names.get(block, ())
            return names if among is None else tuple(filter(among.__contains__, names))

        # Each block has at most the holders of the one before it, so a binary search finds the first with few.
        first_rare = bisect(hashes, False, key=lambda block: len(holders_of(block)) <= count)
        longest = holders_of(hashes[first_rare]) if first_rare < len(hashes) else ()
        if not first_rare:
            return longest
        others = random.sample(holders_of(hashes[first_rare - 1]), count)
        return list(dict.fromkeys([*longest, *others]))[:count]


class PrefixIndex:
    """The prompt blocks that a server is expected to have cached. The selector's lock guards it.

    Args:
        holders: is told of each block that the server called `name` gains or loses.

    Attributes:
        capacity_bytes: how much prompt text the server's KV cache holds.
        is_size_known: whether that size was reported or configured, and is not a default.
        max_blocks: a further limit, which bounds this process's memory.
        valid_since: the Unix time at which the server last started. Earlier prompts are not in its cache.
    """

    __slots__ = (
        "_blocks",
        "_bytes_by_second",
        "_holder",
        "_holders",
        "_size_bytes",
        "capacity_bytes",
        "is_size_known",
        "max_blocks",
        "valid_since",
    )

    def __init__(self, valid_since: float = 0.0, name: str = "", holders: BlockHolders | None = None) -> None:
        self._holder = (name,)
        self._holders = holders
        # Least recently used first. A value packs the second of the last use and the size, to save memory.
        self._blocks: OrderedDict[str, int] = OrderedDict()
        self._bytes_by_second: dict[int, int] = {}
        self.is_size_known = False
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

    def last_used_at(self, hashes: Sequence[str]) -> float | None:
        """Return the second in which the end of a prompt's cached prefix was last used; None if nothing is cached."""
        cached_blocks = bisect(BLOCK_ENDS, self.cached_bytes(hashes))
        entry = self._blocks.get(hashes[cached_blocks - 1]) if cached_blocks else None
        return None if entry is None else entry >> _SIZE_BITS

    def bytes_used_between(self, start: float, end: float) -> int:
        """Return the size of the blocks whose last use was in this period."""
        return sum(filter(None, map(self._bytes_by_second.get, range(int(start), int(end) + 1))))

    def add(self, hashes: Sequence[str], used_at: float = 0.0) -> None:
        """Mark a prompt's blocks as used at a monotonic time. Its end is evicted first, as in vLLM."""
        if not hashes:
            return
        blocks = self._blocks
        second = int(used_at)
        stamp = second << _SIZE_BITS
        sizes = dict(zip(hashes, _BLOCK_BYTES, strict=False))  # another client's record may repeat a hash
        replaced_entries = []
        new_blocks = []
        for block, block_bytes in reversed(sizes.items()):
            if block in blocks:
                replaced_entries.append(blocks[block])
                blocks.move_to_end(block)
            else:
                new_blocks.append(block)
            blocks[block] = stamp | block_bytes
        self._subtract(replaced_entries)
        if self._holders is not None:
            self._holders.add(new_blocks, self._holder)
        size_bytes = sum(sizes.values())
        self._size_bytes += size_bytes
        self._bytes_by_second[second] = self._bytes_by_second.get(second, 0) + size_bytes
        self.evict()

    def discard(self, hashes: Sequence[str]) -> None:
        """Forget these blocks."""
        self._forget({block: self._blocks.pop(block) for block in hashes if block in self._blocks})

    def evict(self) -> None:
        """Drop the least recently used blocks until the index is within its limits."""
        excess_bytes = self._size_bytes - self.capacity_bytes
        evicted = {}
        while self._blocks and (excess_bytes > 0 or len(self._blocks) > self.max_blocks):
            block, entry = self._blocks.popitem(last=False)
            evicted[block] = entry
            excess_bytes -= entry & _SIZE_MASK
        if evicted:
            self._forget(evicted)

    def clear(self) -> None:
        """Forget all blocks."""
        self.discard(list(self._blocks))

    def _forget(self, entries: dict[str, int]) -> None:
        """Take blocks that have been removed for good out of the totals and the holders."""
        self._subtract(entries.values())
        if self._holders is not None:
            self._holders.remove(entries, self._holder[0])

    def _subtract(self, entries: Iterable[int]) -> None:
        """Take removed or replaced entries out of the totals. Those of a prompt's first blocks are equal."""
        for entry, repeats in groupby(entries):
            size_bytes = (entry & _SIZE_MASK) * len(list(repeats))
            second = entry >> _SIZE_BITS
            self._size_bytes -= size_bytes
            if remaining_bytes := self._bytes_by_second.pop(second) - size_bytes:
                self._bytes_by_second[second] = remaining_bytes
