"""Chooses the number of Envoy's worker threads for the machine on which `serve` runs."""

import os
from contextlib import suppress
from math import ceil
from pathlib import Path

MAX_DEFAULT_WORKERS = 16
"""Each worker has its own memory and connections, and the other cores of a large machine are the model servers'."""
CGROUP_FOLDER = Path("/sys/fs/cgroup")
OWN_CGROUP_FILE = Path("/proc/self/cgroup")


def default_workers() -> int:
    """Return one worker for each core that this process may use."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min(cores, MAX_DEFAULT_WORKERS, *map(ceil, _read_quotas()))


def _read_quotas() -> list[float]:
    """Return the CPU limits, in cores, of the container and of any cgroups within it, such as a systemd unit's."""
    sources = [[CGROUP_FOLDER / "cpu/cpu.cfs_quota_us", CGROUP_FOLDER / "cpu/cpu.cfs_period_us"]]
    own = Path()
    with suppress(OSError):
        own = Path(OWN_CGROUP_FILE.read_text(encoding="utf-8").partition("0::/")[2].strip())
    sources += [[CGROUP_FOLDER / group / "cpu.max"] for group in (own, *own.parents)]
    quotas = []
    for files in sources:
        with suppress(OSError, ValueError):  # there is no such cgroup, or its limit is "max"
            quota, period = map(int, " ".join(file.read_text(encoding="ascii") for file in files).split())
            if quota > 0:
                quotas.append(quota / period)
    return quotas
