"""`make bench-queue-chaos`: run jobs on mixed-release workers while workers, Redis and its replica are killed.

BENCH_JOBS (100,000) jobs are split evenly across the earlier releases. BENCH_SEED (1) determines how each one ends.
"""

from __future__ import annotations

import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from bench.queue.run import ROOT
from bench.report import Report

sys.path.insert(0, str(ROOT / "tests"))
from support.queue_run.run import Run
from support.releases import EARLIER, TODAY

JOBS = int(os.environ.get("BENCH_JOBS", "100000"))
SEED = int(os.environ.get("BENCH_SEED", "1"))
MOST_SHOWN = 20


def main() -> int:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that all processes end with this one
    report = Report("queue-chaos")
    for release in EARLIER:
        with tempfile.TemporaryDirectory(prefix="trimtab-chaos-") as folder:
            start = time.monotonic()
            fault_options = {
                "pace_seconds": 2.0,
                "backlog": 1000,
                "pause_seconds": 0.0,
                "slow": 0.05,
                "limits": (8, 16, 30, 60),
            }
            run = Run(Path(folder), JOBS // len(EARLIER), SEED, (TODAY, release), workers=6, **fault_options)
            faults, counts = run.play()
            report.row(
                beside=release, seconds=time.monotonic() - start, **{k.replace(" ", "_"): n for k, n in counts.items()}
            )
        for fault in faults[:MOST_SHOWN]:
            print(f"MISS {fault[:1000]}", flush=True)
        report.check(f"faults beside {release}", len(faults), f"0 of {counts['accepted']:,}", ok=not faults)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
