"""Compare Trimtab's routing with Dynamo's and with least-request, on four servers whose KV caches can fill up.

All run in virtual time. A seed fixes the traffic, but not Dynamo's own random choices.
"""

from __future__ import annotations

import argparse
from collections import Counter
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from statistics import fmean

from bench.arguments import existing_file, positive
from bench.llm_routing.workloads import CACHE_BOUND_FLEET, WORKLOADS, Run, TracePaths, Turn
from bench.report import Report
from bench.simulated_gateway import dynamo
from bench.simulated_gateway.fleets import Fleet, Result

LOADS = {"chats": 1.5, "system-prompts": 10.0, "burst": 6.0, "agents": 20, "reasoning": 1.5, "direct": 8.0}
TTFT_SLO_SECONDS = dict.fromkeys(LOADS, 2.0) | {"chats": 5.0, "agents": 5.0}
MAX_SHARE_BELOW_BEST_PEER = 0.04
MAX_STALLED_SHARE = 0.025


class LeastRequest:
    """Sends each request to the server with the fewest in flight. Ties are broken at random."""

    def __init__(self, fleet: Fleet) -> None:
        self._addresses = list(fleet.engines)
        self._random = fleet.random
        self._address_by_key: dict[str, str] = {}

    def choose(self, key: str, _turn: Turn) -> str:
        in_flight = Counter(self._address_by_key.values())
        self._random.shuffle(self._addresses)
        self._address_by_key[key] = min(self._addresses, key=in_flight.__getitem__)
        return self._address_by_key[key]

    def on_first_token(self, key: str) -> None:
        pass

    def on_finish(self, key: str) -> None:
        del self._address_by_key[key]


PEERS = {
    "dynamo": partial(dynamo.start, settings={}),
    "dynamo-prefill-8": partial(dynamo.start, settings={"DYN_ROUTER_PREFILL_LOAD_SCALE": "8"}),
    "least-request": lambda fleet: nullcontext(LeastRequest(fleet)),
}
OWN_SETTINGS = {
    "trimtab": {"has_admission": False},
    "trimtab-slo": {"has_admission": True},
    "trimtab-no-readings": {"has_admission": False, "has_readings": False},
}


def play(run: Run, router: str) -> Result:
    """Play a run through one router."""
    fleet = Fleet(run, ttft_slo_seconds=TTFT_SLO_SECONDS[run.workload.name], **OWN_SETTINGS.get(router, {}))
    with PEERS[router](fleet) if router in PEERS else nullcontext() as peer:
        fleet.peer = peer
        return fleet.play()


def add_results(report: Report, name: str, results: Mapping[str, Result]) -> None:
    """Add a workload's row for each router, and check Trimtab's against its targets."""
    for router, result in results.items():
        report.row(
            workload=name,
            router=router,
            in_slo_pct=100 * result.within_slo,
            goodput_rps=result.goodput_rps,
            refused_pct=100 * result.refused,
            hits_pct=100 * result.hit_rate,
            stalled_pct=100 * result.stalled,
            longest_pause_s=result.longest_pause_seconds,
            longest_idle_s=result.longest_idle_seconds,
        )
    if (own := results.get("trimtab")) is None:
        return
    report.check(f"{name}: share stalled", own.stalled, f"<= {MAX_STALLED_SHARE}", own.stalled <= MAX_STALLED_SHARE)
    if peer_shares := [result.within_slo for router, result in results.items() if router in PEERS]:
        minimum = max(max(peer_shares) - MAX_SHARE_BELOW_BEST_PEER, 0.0)
        report.check(f"{name}: share within the SLO", own.within_slo, f">= {minimum:.3g}", own.within_slo >= minimum)


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench simulated-routers", description=__doc__)
    parser.add_argument("--workloads", nargs="+", choices=LOADS, default=list(LOADS))
    parser.add_argument("--routers", nargs="+", choices=[*OWN_SETTINGS, *PEERS], default=["trimtab", *PEERS])
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3], help="default: 1 2 3")
    parser.add_argument("--load-factor", type=positive(float), default=1.0, metavar="X", help="scales every load")
    parser.add_argument("--agents-trace", type=existing_file, metavar="FILE", help="default: synthetic")
    parser.add_argument("--chats-trace", type=existing_file, metavar="FILE", help="default: synthetic")
    options = parser.parse_args(argv)
    paths = TracePaths(options.agents_trace, options.chats_trace)
    report = Report("routing on servers that can fill up, in virtual time, as means of the seeds")
    for name in options.workloads:
        workload = replace(WORKLOADS[name], load=LOADS[name], **CACHE_BOUND_FLEET)
        workload = replace(workload, load=workload.scaled_load(options.load_factor))
        means = {}
        for router in options.routers:
            results = [play(Run(workload, seed, paths), router) for seed in options.seeds]
            means[router] = Result(*map(fmean, zip(*results, strict=True)))
        add_results(report, name, means)
    return report.finish()
