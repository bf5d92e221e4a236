"""Measure memory, open files and stored data, and check that they level off."""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import median

from redis import RedisError

from lab.soak.system import System

TOLERANCES = {"MiB": (0.03, 1), "fds": (0.1, 5), "keys": (0.15, 20), "files": (0.15, 20)}
"""The relative and absolute growth that counts as noise. A steady leak from zero grows by 67 % between the thirds."""
MIN_SAMPLES = 9


def measure(system: System) -> dict[str, float]:
    """Return the current usage, by a name that ends in its unit. Whatever is down is left out."""
    usage: dict[str, float] = {}
    for name, pid in system.pids().items():
        with suppress(OSError):
            pages = int(Path(f"/proc/{pid}/statm").read_text(encoding="ascii").split()[1])
            usage[f"{name} MiB"] = round(pages * os.sysconf("SC_PAGE_SIZE") / 2**20, 1)
            usage[f"{name} fds"] = len(list(Path(f"/proc/{pid}/fd").iterdir()))
    with suppress(RedisError, OSError), system.redis_client() as redis:
        usage["redis keys"] = redis.dbsize()
    usage["state files"] = sum(len(files) for _, _, files in os.walk(system.folder / "state"))
    return usage


def growing(samples: Sequence[dict[str, float]]) -> list[str]:
    """Find resources whose median in the last third of a run is above that in the middle third."""
    violations = []
    for name in sorted({"redis keys"}.union(*samples)):
        values = [sample[name] for sample in samples if name in sample]
        if len(values) < MIN_SAMPLES:
            violations.append(f"{name}: only {len(values)} samples")
            continue
        third = len(values) // 3
        before = median(values[-2 * third : -third])
        after = median(values[-third:])
        relative, absolute = TOLERANCES[name.split()[-1]]
        if after > before * (1 + relative) + absolute:
            violations.append(f"{name} grew from {before:g} to {after:g}")
    return violations
