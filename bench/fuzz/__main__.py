"""Fuzz the real readers, `decide` and writers with generated responses and policy files.

`python -m bench.fuzz SEED` reproduces one round.
"""

from __future__ import annotations

import os
import sys
import time
from dataclasses import fields

from bench.fuzz.run import InvariantError, RoundCounts, run_round
from bench.report import Report

CASES = int(os.environ.get("BENCH_CASES", "1000000"))
FIRST = int(os.environ.get("BENCH_SEED", "1"))


def main() -> int:
    if len(sys.argv) > 1:
        print(run_round(int(sys.argv[1])))
        return 0
    start, seed, totals, failures = time.monotonic(), FIRST, RoundCounts(), 0
    while totals.answers + totals.files < CASES:
        try:
            totals += run_round(seed)
        except InvariantError as error:
            failures += 1
            print(f"MISS {str(error)[:2000]}", flush=True)
        seed += 1
    seconds, report = time.monotonic() - start, Report("fuzz")
    report.row(
        **{f.name: getattr(totals, f.name) for f in fields(totals)}, seconds=seconds, cpu_seconds=time.process_time()
    )
    report.check("rounds that violated an invariant", failures, f"0 of {seed - FIRST}", ok=not failures)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
