"""Run a benchmark: `python -m bench SCENARIO [flags]`. bench/README.md describes the methods."""

from __future__ import annotations

import argparse
import sys
from importlib import import_module
from subprocess import CalledProcessError

from lab.process import LabError

SCENARIOS = {
    "request-cost": ("request_cost", "CPU time per request, beside smg, vllm-router, Envoy and another revision"),
    "tick-cost": ("tick_cost.run", "the controller's CPU time and memory for each tick, at 10 to 1,000 policies"),
    "capacity": ("llm_routing.capacity", "the highest load within the SLO, beside Dynamo, vllm-router, smg and Envoy"),
    "real-models": ("real_models.comparison", "pretrained models on real servers, beside nginx and smg"),
    "random-routing": ("random_routing.comparison", "random scenes, beside least-request and the previous release"),
    "random-fleets": ("admission.random_fleets", "admission control beside its absence, on random fleets and traffic"),
    "model-swaps": ("model_swaps.comparison", "servers that swap models, beside one FIFO queue and a hash"),
    "model-swaps-live": ("model_swaps.live", "a few of those scenes in real time, beside HAProxy"),
    "busy-servers": ("plain_fleets.busy_servers", "whether stated slots are exact, behind one gateway and three"),
    "job-backlog": ("plain_fleets.job_backlog", "throughput of `serve --jobs`, and interactive waits beside it"),
    "job-crashes": ("real.job_crashes", "jobs over HTTP on a real model, while each process is killed twice"),
    "replace": ("replacement", "failed requests and lost jobs while `serve --replace` takes over under load"),
    "queue-outages": ("request_queue.outages", "a worker's backoff beside its absence, in random outages"),
    "scaling-random": ("scaling.random_scenes", "random servers and traffic, beside a clairvoyant and a fixed fleet"),
    "scaling-peers": ("scaling.peers.comparison", "servers with slots, beside models of Knative, Ray Serve and KEDA"),
    "scaling-days": ("scaling.days.comparison", "whole days of real traffic, beside a fixed fleet, an HPA and KEDA"),
    "scaling-rules": ("scaling.rules", "each scaling rule beside its absence"),
    "replay-example": ("replay.example", "regenerate the history of `trimtab replay --example`"),
}
"""Each scenario's module, which has `main(argv: list[str]) -> int`, and its summary."""


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(
        "python -m bench",
        usage="%(prog)s SCENARIO [flags]",
        description="Run a benchmark. It exits with 1 on a regression, and 2 if it cannot run. See SCENARIO --help.",
        epilog="scenarios:\n" + "\n".join(f"  {name:20}{summary}" for name, (_, summary) in SCENARIOS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("scenario", choices=SCENARIOS, metavar="SCENARIO", help="one of those below")
    scenario = parser.parse_args(argv[:1] or ["--help"]).scenario
    try:
        return import_module(f"bench.{SCENARIOS[scenario][0]}").main(argv[1:])
    except (LabError, CalledProcessError) as error:
        print(f"{scenario}: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
