"""Spare a program the garbage collections of its imports and of its exit, which find almost nothing."""

import atexit
import gc

STARTUP_GC_THRESHOLD = 200_000
"""Allocations between collections, until a long-running command sets its own. Higher keeps garbage for longer."""


def defer_collections() -> None:
    """Collect garbage rarely. Call this first in a process of Trimtab's own, and never in an application's."""
    gc.set_threshold(STARTUP_GC_THRESHOLD)
    atexit.register(gc.freeze)
