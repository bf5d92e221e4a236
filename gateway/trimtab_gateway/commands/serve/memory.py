"""Sizes Envoy's memory for the machine on which `serve` runs. The shipped limits are those of the pod's container."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from trimtab_gateway.envoy.eds import BUFFER_MIB

HEAP_SHARE = 0.5
"""The part of the memory that Envoy may take in a burst. More would endanger model servers on the same machine."""
CGROUP_LIMIT_FILES = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def read_memory_bytes() -> int:
    """Return the size of the machine's memory, or the container's limit if that is lower."""
    sizes = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    for path in CGROUP_LIMIT_FILES:
        with suppress(OSError, ValueError):  # there is no such cgroup, or its limit is "max"
            sizes.append(int(Path(path).read_text(encoding="ascii")))
    return min(sizes)


def raise_memory_limits(config: Any, memory_bytes: int) -> None:
    """Raise the limits on the heap and on request bodies in the shipped `envoy.yaml`, in proportion."""
    monitors = config["overload_manager"]["resource_monitors"]
    heap = next(monitor["typed_config"] for monitor in monitors if monitor["name"].endswith(".fixed_heap"))
    factor = max(HEAP_SHARE * memory_bytes / heap["max_heap_size_bytes"], 1.0)
    heap["max_heap_size_bytes"] = int(factor * heap["max_heap_size_bytes"])
    metadata = config["node"]["metadata"]
    metadata[BUFFER_MIB] = str(int(factor * int(metadata[BUFFER_MIB])))
