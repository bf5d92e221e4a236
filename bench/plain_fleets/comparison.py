"""Compare `trimtab serve` with HAProxy and nginx on random fleets of plain HTTP servers.

HAProxy and Trimtab each run twice: with the servers' slots stated (`-slots`), and without. The servers only sleep.
Some answer 409 while busy or hang, and some clients give up early; `--basic` leaves those out.
30 seeds take about 8 minutes in real time, and need an otherwise idle machine. haproxy and nginx must be on the PATH.
"""

from __future__ import annotations

import argparse
import gc
import math
import resource
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import fmean, geometric_mean

import uvloop

from bench.arguments import positive
from bench.plain_fleets.proxies import CONTENDERS, HAPROXY, HAPROXY_SLOTS, NGINX, TRIMTAB, TRIMTAB_SLOTS, require_peers
from bench.plain_fleets.scenes import Scene, draw_hard_scene, draw_scene
from bench.plain_fleets.testbed import Disturbance, Outcome, run_scenes
from bench.report import Report, text
from lab.latency import percentile

Outcomes = Mapping[str, Outcome]
Statistic = Callable[[Sequence[float]], float]

COMPARISONS = (
    (TRIMTAB_SLOTS, (HAPROXY_SLOTS,), 1.03),
    (TRIMTAB, (HAPROXY, NGINX), 1.0),
    (TRIMTAB, (HAPROXY_SLOTS,), 1.1),
)
"""A contender, its peers, and the target for the geometric mean of its latency relative to each scene's best peer."""
MAX_MEAN_RATIO = 1.05
MAX_EXTRA_LOST_POINTS = 2.0
"""The mean latency and the percentage of lost requests, relative to HAProxy with slots or to another revision."""
WORSE_RATIO = 1.1
MAX_WORSE_SHARE = 0.1
"""The share of the scenes in which the mean without stated slots may exceed `WORSE_RATIO` times the better peer's."""
MAX_CPU_SHARE = 0.5
MAX_LAG_P99_MS = 10.0
"""With more CPU usage or lag, the machine adds noticeably to the latency of the shortest jobs."""


def p95(latencies: Sequence[float]) -> float:
    """Return the 95th percentile."""
    return percentile(sorted(latencies), 0.95) or 0.0


STATISTICS: dict[str, Statistic] = {"mean": fmean, "p95": p95}


def ratio_to_best(outcomes: Outcomes, name: str, peers: Sequence[str], statistic: Statistic) -> float:
    """Return a statistic of a contender's latencies in one scene, relative to the lowest among these peers."""
    return statistic(outcomes[name].latencies) / min(statistic(outcomes[peer].latencies) for peer in peers)


def add_scene(report: Report, scene: Scene, outcomes: Outcomes) -> None:
    """Add a scene's row."""
    cells = {}
    for name, outcome in outcomes.items():
        failures = f" ({outcome.failures})" if outcome.failures else ""
        lost = f" -{outcome.lost}" if outcome.lost else ""
        cells[name] = f"{text(fmean(outcome.latencies))}/{text(p95(outcome.latencies))}{failures}{lost}"
    requests = len(next(iter(outcomes.values())).latencies)
    report.row(scene=f"{scene.seed}: {scene.describe()}", requests=requests, **cells)


def check_latencies(report: Report, results: Sequence[Outcomes]) -> None:
    """Check the targets whose contenders have all run."""
    names = set(results[0])
    for name, peers, limit in COMPARISONS:
        if not names >= {name, *peers}:
            continue
        baseline = peers[0] if len(peers) == 1 else f"the better of {' and '.join(peers)}"
        for label, statistic in STATISTICS.items():
            ratio = geometric_mean(ratio_to_best(outcomes, name, peers, statistic) for outcomes in results)
            report.check(f"{label} of {name} / {baseline}", f"{ratio:.3f}", f"<= {limit}", ratio <= limit)
    if names >= {TRIMTAB, HAPROXY, NGINX}:
        worse = sum(ratio_to_best(outcomes, TRIMTAB, (HAPROXY, NGINX), fmean) > WORSE_RATIO for outcomes in results)
        allowed = int(MAX_WORSE_SHARE * len(results))
        label = f"scenes with a mean of {TRIMTAB} above {WORSE_RATIO} times the better of {HAPROXY} and {NGINX}"
        report.check(label, worse, f"<= {allowed}", worse <= allowed)


def lost_percent(results: Sequence[Outcomes], name: str) -> float:
    """Return the percentage of a contender's requests that were lost. All scenes have the same weight."""
    return 100.0 * fmean(outcomes[name].lost / len(outcomes[name].latencies) for outcomes in results)


def check_parity(report: Report, results: Sequence[Outcomes], name: str, peer: str) -> None:
    """Check that a contender loses no more requests than a peer and is no slower, within the margins."""
    lost = lost_percent(results, name)
    peer_lost = lost_percent(results, peer)
    target = f"<= {peer_lost:.2f} of {peer} + {MAX_EXTRA_LOST_POINTS:g}"
    report.check(f"% lost by {name}", f"{lost:.2f}", target, lost <= peer_lost + MAX_EXTRA_LOST_POINTS)
    ratio = geometric_mean(ratio_to_best(outcomes, name, (peer,), fmean) for outcomes in results)
    report.check(f"mean of {name} / {peer}", f"{ratio:.3f}", f"<= {MAX_MEAN_RATIO}", ratio <= MAX_MEAN_RATIO)


def check_machine(report: Report, disturbances: Sequence[Disturbance]) -> None:
    """Check that the machine was idle enough in every round."""
    cpu_share = max(disturbance.cpu_share for disturbance in disturbances)
    report.check("the machine's CPU usage, worst round", cpu_share, f"<= {MAX_CPU_SHARE}", cpu_share <= MAX_CPU_SHARE)
    lag_ms = 1000.0 * max(disturbance.lag_p99_seconds for disturbance in disturbances)
    report.check("p99 event loop lag in ms, worst round", lag_ms, f"<= {MAX_LAG_P99_MS}", lag_ms <= MAX_LAG_P99_MS)


def split_into_rounds(scenes: Sequence[Scene], parallel: int) -> list[list[Scene]]:
    """Split the scenes into rounds of at most `parallel`, with similar total request rates."""
    count = math.ceil(len(scenes) / parallel)
    by_rate = sorted(scenes, key=Scene.rate_rps)
    return [by_rate[first::count] for first in range(count)]


def run_round(scenes: Sequence[Scene], names: Sequence[str], seconds: float) -> tuple[Sequence[Outcomes], Disturbance]:
    """Run scenes at the same time, and print how disturbed the machine was."""
    gc.collect()
    gc.freeze()  # a full collection would otherwise pause all servers
    with tempfile.TemporaryDirectory(prefix="trimtab-bench-") as folder:
        results, disturbance = uvloop.run(run_scenes(scenes, names, seconds, Path(folder)))
    print(
        f"seeds {sorted(scene.seed for scene in scenes)}: CPU {disturbance.cpu_share:.0%},"
        f" load {disturbance.load_average:.2f}, event loop lag {1000 * disturbance.lag_p99_seconds:.1f} ms at p99"
        f" and {1000 * disturbance.lag_max_seconds:.0f} ms at most",
        file=sys.stderr,
    )
    return results, disturbance


def parse_options(argv: list[str]) -> argparse.Namespace:
    """Parse and validate the flags."""
    parser = argparse.ArgumentParser("python -m bench plain-fleets", description=__doc__)
    parser.add_argument("--seeds", nargs=2, type=int, default=(0, 30), metavar=("FIRST", "END"), help="default: 0 30")
    parser.add_argument("--only", nargs="+", type=int, metavar="SEED", help="run these seeds instead of a range")
    parser.add_argument("--parallel", type=positive(int), default=6, metavar="N", help="scenes at once; default: 6")
    parser.add_argument("--seconds", type=positive(float), default=60.0, help="of arrivals in a scene; default: 60")
    parser.add_argument("--contenders", nargs="+", choices=CONTENDERS, default=CONTENDERS, help="default: all")
    parser.add_argument("--basic", action="store_true", help="only patient clients, and servers that queue or batch")
    parser.add_argument("--beside", metavar="REVISION", help="also run this Git revision of Trimtab, and compare")
    options = parser.parse_args(argv)
    if options.seeds[0] >= options.seeds[1]:
        parser.error("--seeds: END must be above FIRST")
    return options


def main(argv: list[str]) -> int:
    options = parse_options(argv)
    require_peers()
    _, max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))
    report = Report("mean/p95 latency in seconds (failed attempts) -lost requests, on servers x slots")
    draw = draw_scene if options.basic else draw_hard_scene
    scenes = [draw(seed) for seed in sorted(set(options.only or range(*options.seeds)))]
    names = [name for name in CONTENDERS if name in options.contenders]
    revisions = {name: f"{name}@{options.beside}" for name in names if options.beside and name.startswith(TRIMTAB)}
    names += revisions.values()
    results: dict[Scene, Outcomes] = {}
    disturbances = []
    for round_scenes in split_into_rounds(scenes, options.parallel):
        round_results, disturbance = run_round(round_scenes, names, options.seconds)
        results.update(zip(round_scenes, round_results, strict=True))
        disturbances.append(disturbance)
    for scene in scenes:
        add_scene(report, scene, results[scene])
    outcomes = list(results.values())
    if options.basic:
        check_latencies(report, outcomes)
    elif {TRIMTAB_SLOTS, HAPROXY_SLOTS} <= set(names):
        check_parity(report, outcomes, TRIMTAB_SLOTS, HAPROXY_SLOTS)
    for name, revision in revisions.items():
        check_parity(report, outcomes, name, revision)
    check_machine(report, disturbances)
    return report.finish()
