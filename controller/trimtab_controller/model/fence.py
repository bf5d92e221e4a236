"""The fencing token that lets a controller replica write."""

from collections.abc import Callable
from dataclasses import dataclass

ANY_EPOCH = 0
"""The epoch of a replica without leader election. Redis then keeps the epoch that it has stored."""


@dataclass(frozen=True, slots=True)
class Fence:
    """A replica's permission to write.

    Args:
        epoch: grows with each change of leader. Redis rejects an older one.
        valid: returns whether this replica still leads. It reads only a clock, and is called before each write.
        covers: returns whether a policy is in this replica's shard.
    """

    epoch: int
    valid: Callable[[], bool]
    covers: Callable[[str], bool] = lambda _policy: True
