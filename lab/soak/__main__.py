"""Run the whole product under random traffic and faults. Exits with 1 if a promise to users is broken."""

# ruff: noqa: T201 - the report
import argparse
import asyncio
import sys
import tempfile
from pathlib import Path

import aiohttp

from lab.soak.cluster_mode import ClusterSystem
from lab.soak.faults import KINDS, SERVE_KINDS, Kind
from lab.soak.plan import draw_plan
from lab.soak.runner import Runner
from lab.soak.serve_mode import ServeSystem
from lab.soak.system import System

MODES: dict[str, tuple[type[System], dict[str, Kind]]] = {
    "cluster": (ClusterSystem, KINDS),
    "serve": (ServeSystem, SERVE_KINDS),
}
VIOLATIONS_SHOWN = 5


def parse_arguments() -> argparse.Namespace:
    """Parse the command line, and resolve `faults` to a list of kinds."""
    parser = argparse.ArgumentParser(prog="python -m lab.soak", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="draws the services, traffic and faults; default: 1")
    parser.add_argument("--mode", choices=MODES, default="cluster", help="default: cluster")
    parser.add_argument("--seconds", type=float, default=240, help="the length of the traffic; default: 240")
    parser.add_argument("--load", type=float, default=0.75, help="the share of each fleet's capacity; default: 0.75")
    parser.add_argument("--jobs-keep", default="1h", metavar="DURATION", help="passed to the gateways; default: 1h")
    parser.add_argument("--combine", action="store_true", help="replace a service by one with combined requests")
    parser.add_argument("--faults", nargs="+", choices=KINDS, metavar="KIND", help="draw only from these: %(choices)s")
    parser.add_argument(
        "--no-faults", dest="faults", action="store_const", const=[], help="check instead that resources level off"
    )
    arguments = parser.parse_args()
    _, kinds = MODES[arguments.mode]
    if arguments.faults is None:
        arguments.faults = list(kinds)
    if unsupported := set(arguments.faults) - set(kinds):
        parser.error(f"only --mode cluster has {', '.join(sorted(unsupported))}")
    if min(arguments.seconds, arguments.load) <= 0:
        parser.error("--seconds and --load must be above 0")
    return arguments


async def soak(arguments: argparse.Namespace) -> int:
    """Run one seed, print the verdict, and return the exit status."""
    plan = draw_plan(arguments.seed, arguments.seconds, arguments.faults, combine=arguments.combine)
    folder = Path(tempfile.mkdtemp(prefix=f"soak-{arguments.mode}-{plan.seed}-"))
    print(f"Logs and records: {folder}", *plan.services, sep="\n", flush=True)
    make_system, _ = MODES[arguments.mode]
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0, force_close=True)) as http:
        system = make_system(plan, folder, http, arguments.jobs_keep)
        try:
            await system.start()
            async with asyncio.TaskGroup() as group:
                verdict = await Runner(system, group).run(arguments.load)
        finally:
            await asyncio.to_thread(system.cleanup.close)
    for promise, violations in verdict.items():
        print(f"FAIL  {promise}: {len(violations)} violations" if violations else f"ok    {promise}")
        for violation in violations[:VIOLATIONS_SHOWN]:
            print(f"        {violation}")
    return int(any(verdict.values()))


if __name__ == "__main__":
    sys.exit(asyncio.run(soak(parse_arguments())))
