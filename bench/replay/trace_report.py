"""`make bench-replay TRACE=FILE`: print the `trimtab replay` report for a fleet that served a recorded trace.

Each request of the trace is simulated (`bench/scaling`) on a fixed fleet that is sized for the busiest minute. Replay
reads the fleet's metrics from a real Prometheus. BENCH_HOURS (48) truncates the trace, and BENCH_FLEETS (cache) selects
the server kind. The history is kept in out/ for `trimtab replay --from-file`.
"""

from __future__ import annotations

import os
import time
from math import ceil
from pathlib import Path

from bench.replay.fleet import FixedSchedule, Recorder, backfilled_prometheus, policy_text
from bench.scaling.profiles import PROFILES
from bench.scaling.service import simulate_scaling
from bench.scaling.traces import read_trace
from trimtab_controller.commands.replay.from_prometheus import run_backtests
from trimtab_controller.commands.replay.options import ReplayOptions
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.settings import Settings, Url

LOAD, SCRAPE_SECONDS, PEAK_UTILISATION = 2.5, 30.0, 0.9
"""LOAD is the mean load in replicas at full capacity. ROOM is the fixed fleet's utilisation at peak."""
OUT = Path("out")
GPU_HOUR = 2.5


def report_trace(path: str) -> int:
    """Simulate the trace at `path`, run `trimtab replay` on the result, and return its exit code."""
    fleet = os.environ.get("BENCH_FLEETS", "cache").split(",")[0]
    kind = PROFILES[fleet]
    trace = read_trace(Path(path), float(os.environ.get("BENCH_HOURS", "48"))).scaled_to_mean(LOAD * kind.knee.rps)
    peak_replicas = ceil(max(trace.rate) * trace.scale / kind.knee.rps / PEAK_UTILISATION)
    start_time = (int(time.time()) - int(trace.seconds)) // MINUTE * MINUTE - MINUTE
    truth = Recorder(kind, FixedSchedule([peak_replicas]), start_time, SCRAPE_SECONDS)
    simulate_scaling(trace, kind, truth, initial_replicas=peak_replicas, scrape_seconds=SCRAPE_SECONDS)
    OUT.mkdir(exist_ok=True)
    policies, history = OUT / "replayed", OUT / "history.jsonl"
    policies.mkdir(exist_ok=True)
    history.unlink(missing_ok=True)
    (policies / "llm.yaml").write_text(policy_text(fleet, 2 * peak_replicas))
    with backfilled_prometheus(truth.text()) as lab:
        settings = Settings(prometheus_url=Url(lab.url), kubernetes="off")
        options = ReplayOptions(
            policy_folder=str(policies), since="30d ago", save=str(history), gpu_hour=GPU_HOUR, suggest=True
        )
        return run_backtests(settings, (), options)
