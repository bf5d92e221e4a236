"""The command line, and the scenarios that it selects."""

import argparse
from collections.abc import Sequence
from dataclasses import astuple, dataclass
from itertools import product
from pathlib import Path

from lab.e2e.paths import ROOT

SUITES = ("first-day", "gateway", "scaling", "demand", "blocking", "workers", "threaded", "bare", "celery")
INSTALLS = ("quickstart", "helm")
OUTAGES = ("none", "controller", "prometheus", "redis", "all")
"""Redis restarts empty, so it goes down after the outages in which its stale ranking matters."""
DISRUPTIONS = ("scale-down", "eviction", "rollout", "gateway-rollout")
REPEATABLE_EVENTS = (*DISRUPTIONS, "readiness", "gateway-start")
EVENTS = (*REPEATABLE_EVENTS, "upgrade", "jobs", "production")


@dataclass(frozen=True, slots=True)
class Scenario:
    """One event, on one installation, while some of Trimtab's dependencies are down."""

    install: str
    down: str
    event: str


UPGRADE = Scenario("previous", "none", "upgrade")
JOBS = Scenario("quickstart", "none", "jobs")
PRODUCTION = Scenario("helm", "none", "production")


@dataclass(frozen=True, slots=True)
class Options:
    """What to test.

    Attributes:
        scenarios: those of the gateway suite.
        first_day: whether the first-day suite runs.
        scaling: whether the scaling suite runs.
        demand: whether the demand suite runs.
        blocking: whether the blocking suite runs.
        workers: whether the workers suite runs.
        threaded: whether the threaded suite runs.
        bare: whether the bare suite runs.
        celery: whether the Celery suite runs.
        revision: takes precedence over `tree`.
    """

    scenarios: list[Scenario]
    first_day: bool
    scaling: bool
    demand: bool
    blocking: bool
    workers: bool
    threaded: bool
    bare: bool
    celery: bool
    tree: Path
    revision: str | None
    keep: bool

    @property
    def has_upgrade(self) -> bool:
        """Whether the previous release is needed."""
        return UPGRADE in self.scenarios

    @property
    def has_fastapi_model(self) -> bool:
        """Whether a suite runs the FastAPI app under an HPA."""
        return self.scaling or self.demand or self.blocking or self.workers or self.threaded


def parse_options(arguments: Sequence[str]) -> Options:
    """Parse the command line, or exit with a usage message."""
    parser = argparse.ArgumentParser(
        prog="python -m lab.e2e",
        description="On a real Kubernetes node, compare the gateway with a Service, and scale FastAPI under an HPA.",
        epilog="With --down or --event, every combination of their values runs, by default on the quick start only.",
    )
    for flag, choices, description in (
        ("--suite", SUITES, "what to test; by default all, or only the gateway with any of the next three flags"),
        ("--install", INSTALLS, "how to install Trimtab"),
        ("--down", OUTAGES, "what is down during the event"),
        ("--event", EVENTS, "what happens under load"),
    ):
        parser.add_argument(flag, choices=choices, nargs="+", action="extend", default=[], help=description)
    source = parser.add_mutually_exclusive_group()
    source.add_argument("--source", type=Path, default=ROOT, metavar="DIR", help="test another Git work tree")
    source.add_argument("--revision", metavar="REV", help="test a revision of this repository")
    parser.add_argument("--keep", action="store_true", help="keep the cluster as it is at the end, until Ctrl-C")
    flags = parser.parse_args(arguments)
    has_gateway_flags = bool(flags.install or flags.down or flags.event)
    suites = flags.suite or (["gateway"] if has_gateway_flags else SUITES)
    if has_gateway_flags and "gateway" not in suites:
        parser.error("--install, --down and --event apply only to the gateway suite")
    scenarios = select_scenarios(flags.install, flags.down, flags.event) if "gateway" in suites else []
    return Options(
        scenarios,
        first_day="first-day" in suites,
        scaling="scaling" in suites,
        demand="demand" in suites,
        blocking="blocking" in suites,
        workers="workers" in suites,
        threaded="threaded" in suites,
        bare="bare" in suites,
        celery="celery" in suites,
        tree=flags.source,
        revision=flags.revision,
        keep=flags.keep,
    )


def select_scenarios(installs: Sequence[str], outages: Sequence[str], events: Sequence[str]) -> list[Scenario]:
    """Return the selected scenarios, ordered so that each installation and outage is set up once."""
    quick_start, helm = (
        [Scenario(install, *values) for values in product(OUTAGES, REPEATABLE_EVENTS)] for install in INSTALLS
    )
    scenarios = [UPGRADE, *quick_start, JOBS, *helm, PRODUCTION]  # each of the three changes its installation
    if outages or events:
        selection = set(product(installs or INSTALLS[:1], outages or OUTAGES, events or REPEATABLE_EVENTS))
        selection |= {astuple(scenario) for scenario in (UPGRADE, JOBS, PRODUCTION) if scenario.event in events}
        return [scenario for scenario in scenarios if astuple(scenario) in selection]
    return [
        scenario for scenario in scenarios if _is_default(scenario) and (not installs or scenario.install in installs)
    ]


def _is_default(scenario: Scenario) -> bool:
    """Return whether a run without flags includes the scenario. All combinations would take half an hour."""
    if scenario.install == "helm":  # the chart renders the same objects, so only its wiring is in question
        return scenario == PRODUCTION or (scenario.down == "all" and scenario.event in ("rollout", "gateway-start"))
    if scenario.event == "readiness":
        return scenario.down in ("none", "all")
    if scenario.event == "gateway-start":
        return scenario.down == "all"
    return True
