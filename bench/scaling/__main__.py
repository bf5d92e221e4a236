"""`make bench-scaling TRACE=path[,path]`: Trimtab with its shipped policies beside HPAs, KEDA and an oracle.

Each trace runs on eight fleets (`kinds.py`): `cache`, `slots`, `few`, `computing` and `room` are LLM servers under `policies/vllm.yaml`, `answers` is
one that tells only whole answers, `refusing` the same with a limit, `web` is one under `policies/fastapi.yaml`. A trace gives the shape alone; its mean keeps seven replicas just within the SLO. It may also be
`synthetic:NAME[:SEED]` (waves, event, steps, noise, hump).

KEDA scales on running requests, with ten targets from a sixth of what a replica holds at its SLO to a little more than that. The best one is
chosen afterwards: the cheapest that misses the SLO as rarely as Trimtab. BENCH_HOURS (1) cuts long traces; BENCH_SEEDS (1) makes other
arrivals of the same trace; BENCH_FLEETS (all) chooses; BENCH_SCRAPE (15) is the scrape interval. With BENCH_DURING, something happens after half an
hour: `outage`, Prometheus is away for five minutes; `rollout`, all replicas are replaced, one after the other. With `prompts`, they are 2.5 times as long from the 15th to
the 25th minute. With BENCH_PAST (hours), it is only asked
what the first hour costs when Trimtab begins with a past (`bench/replay/start.py`).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from functools import partial
from math import inf
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.replay import start
from bench.report import Report
from bench.scaling import synthetic
from bench.scaling.frontier import cheapest
from bench.scaling.kinds import KINDS
from bench.scaling.scalers import Hpa, Keda, Oracle, Steered, Trimtab
from bench.scaling.service import Outcome, Scaler, play
from bench.scaling.traces import Trace, read
from trimtab_controller.hpa_model.sync import Controller

LOAD = 7.0
"""Replicas that the mean of a trace keeps just within the SLO."""
PARTS = tuple(0.16 * 1.25**n for n in range(10))
"""Of the requests that a replica has inside there."""
TUNED = Controller(tolerance=0.05)
"""Up at once and down after five minutes, as an HPA does, but less tolerant."""
PROCESSES = 2
HALF = 1800.0
"""When something happens."""
OURS = "Trimtab"
GUESSED, STEERED = "KEDA running 16", "KEDA running 16, steered by Trimtab"
"""An untuned target."""
MEDIAN_HOURS, MOST_HOURS, MOST_OVER_NEED = 1.05, 1.15, 1.3
THEIR_SHARE, OUR_SHARE = 0.02, 0.05
"""Of the requests over the SLO: where the best target keeps the first, Trimtab has to keep the second."""


class Case(NamedTuple):
    """Trimtab in one case. `hours`: over those of the best target, and `their_share` is that one's; None when each one misses more."""

    hours: float | None
    share: float
    their_share: float | None
    over_need: float


def scalers(fleet: str, trace: Trace, scrape: float) -> dict[str, Callable[[], Scaler]]:
    """All that are compared, by name."""
    kind = KINDS[fleet]
    made: dict[str, Callable[[], Scaler]] = {
        OURS: partial(Trimtab, kind, scrape),
        "HPA CPU 70 %": partial(Hpa, kind, 70),
    }
    if kind.cores:
        made |= {f"HPA CPU {percent} %": partial(Hpa, kind, percent) for percent in range(30, 91, 10)}
    else:
        made |= {f"KEDA running {part:.0%}": partial(Keda, "running", part * kind.knee[1]) for part in PARTS}
        made["KEDA waiting 5"] = partial(Keda, "waiting", 5.0)
        made |= {GUESSED: partial(Keda, "running", 16.0), STEERED: partial(Steered, kind, scrape, 16)}
    return made | {"oracle": partial(Oracle, trace, 0.9 * kind.knee[0])}


def outcome(
    trace: Trace,
    fleet: str,
    name: str,
    seed: int,
    scrape_seconds: float,
    *,
    first: int | None = None,
    during: str | None = None,
) -> Outcome:
    """One scaler's. Unless `first` says otherwise, the replicas at the start are 70 % full."""
    kind = KINDS[fleet]
    shaped = trace.to_mean(LOAD * kind.knee[0])
    first = first or max(1, round(shaped(0.0) / kind.knee[0] / 0.7))
    others = None if name in {OURS, "oracle"} else TUNED
    scaler = scalers(fleet, shaped, scrape_seconds)[name]()
    during = during or os.environ.get("BENCH_DURING")
    kind = replace(kind, longer=(900.0, 1500.0)) if during == "prompts" else kind
    return play(
        shaped, kind, scaler, first=first, seed=seed, scrape_seconds=scrape_seconds, controller=others,
        down=(lambda at: HALF <= at < HALF + 300.0) if during == "outage" else None,
        rolled_at=HALF if during == "rollout" else inf,
    )  # fmt: skip


def compare(report: Report, trace: Trace, fleet: str, seed: int, found: Mapping[str, Outcome]) -> Case:
    """The rows of one case."""
    ours = found[OURS]
    tuned = {name: o for name, o in found.items() if name not in {OURS, "oracle", "KEDA waiting 5", GUESSED, STEERED}}
    best, shaped = cheapest(tuned, ours.share), trace.to_mean(LOAD * KINDS[fleet].knee[0])
    for name in (OURS, best, "HPA CPU 70 %", "KEDA waiting 5", GUESSED, STEERED, "oracle"):
        if name is not None and name in found:
            o = found[name]
            report.row(
                scaler=name, trace=trace.name, fleet=fleet, seed=seed,
                hours=round(o.hours, 1), over_slo_percent=round(100.0 * o.share, 1), most_replicas=max(o.replicas), over_need=round(o.over_need(shaped, KINDS[fleet]), 2),
            )  # fmt: skip
    hours, theirs = (None, None) if best is None else (ours.hours / found[best].hours, found[best].share)
    return Case(hours, ours.share, theirs, ours.over_need(shaped, KINDS[fleet]))


def judge(report: Report, cases: Sequence[Case]) -> None:
    """The checks of all cases."""
    hours = [case.hours for case in cases if case.hours is not None] or [1.0]
    words = "replica-hours of Trimtab / of the best target that misses no more"
    report.check(f"{words}, median", median(hours), f"<= {MEDIAN_HOURS}", median(hours) <= MEDIAN_HOURS)
    report.check(f"{words}, worst", max(hours), f"<= {MOST_HOURS}", max(hours) <= MOST_HOURS)
    share = max((c.share for c in cases if c.their_share is not None and c.their_share <= THEIR_SHARE), default=0.0)
    words = f"requests over the SLO where that target keeps {THEIR_SHARE}, worst"
    report.check(words, share, f"<= {OUR_SHARE}", share <= OUR_SHARE)
    over = [case.over_need for case in cases if case.over_need > MOST_OVER_NEED]
    words = f"replicas / those that are needed, worst ({len(over)} of {len(cases)} cases are over)"
    report.check(words, max(case.over_need for case in cases), f"<= {MOST_OVER_NEED}", not over)


def load(name: str, hours: float) -> Trace | None:
    if name.startswith(synthetic.PREFIX):
        return synthetic.make(name) if name.split(":")[1] in synthetic.SHAPES else None
    return read(Path(name), hours) if Path(name).is_file() else None


def main() -> int:
    names = [p for p in (os.environ.get("TRACE") or ",".join(sys.argv[1:])).split(",") if p]
    traces = {name: load(name, float(os.environ.get("BENCH_HOURS", "1"))) for name in names}
    missing = [name for name, trace in traces.items() if trace is None]
    if missing or not names:
        print(f"no trace: {', '.join(missing) or 'give TRACE=path[,path] or paths as arguments'}", file=sys.stderr)
        return 2
    fleets = os.environ.get("BENCH_FLEETS", ",".join(KINDS)).split(",")
    seeds, scrape = int(os.environ.get("BENCH_SEEDS", "1")), float(os.environ.get("BENCH_SCRAPE", "15"))
    if os.environ.get("BENCH_PAST"):
        return start.compare([t for t in traces.values() if t], fleets, scrape)
    report = Report("scaling")
    cases = [(t, fleet, seed) for t in traces.values() if t for fleet in fleets for seed in range(1, seeds + 1)]
    compared = []
    with ProcessPoolExecutor(PROCESSES) as pool:
        for trace, fleet, seed in cases:
            waiting = {
                name: pool.submit(outcome, trace, fleet, name, seed, scrape) for name in scalers(fleet, trace, scrape)
            }
            compared.append(compare(report, trace, fleet, seed, {name: f.result() for name, f in waiting.items()}))
    judge(report, compared)
    return report.finish()


if __name__ == "__main__":
    sys.exit(main())
