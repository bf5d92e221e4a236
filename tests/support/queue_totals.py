"""Writes a queue's counters as its Lua scripts do."""

import struct
from collections.abc import Mapping

from trimtab.queue.counters import TOTALS


def pack_totals(values: Mapping[str, float]) -> bytes:
    """Pack counter values into the binary `totals` field. Missing values are 0."""
    return struct.pack(f"<{len(TOTALS)}d", *(values.get(name, 0) for name in TOTALS))
