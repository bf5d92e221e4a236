"""Compare admission control with its absence on random fleets and traffic, in virtual time.

A seed determines a scene. Tune on one range of seeds, and report another.
"""

from collections.abc import Mapping, Sequence
from statistics import fmean, median
from typing import NamedTuple

from lab.simulations.admission.random_scenes import BACKGROUND, MAIN, TRAITS, RandomScene, draw_scene
from lab.simulations.admission.scene import Simulation, Tally
from lab.simulations.report import Report
from lab.simulations.runner import make_parser, run_all, select_seeds

GROUPS = ("easy", "tight", "overloaded", "flood", "batch job")
MIN_SCORES = {"easy": 0.98, "overloaded": 0.65}
NOISE = 0.05
"""A scene counts as worse if admission control lowers its score by more."""
MAX_WORSE_SHARE = 0.05


class Comparison(NamedTuple):
    """The clients' tallies in one scene, with and without admission control."""

    drawn: RandomScene
    admitted: Mapping[str, Tally]
    baseline: Mapping[str, Tally]

    @property
    def attainable(self) -> float:
        """The main client's requests that could meet the SLO: its demand, up to the fleet's capacity."""
        scene = self.drawn.scene
        tallies = (self.admitted[MAIN], self.baseline[MAIN])
        is_closed_loop = scene.clients[0].workers > 0  # there, a failure only brings the next request forward
        demand = max(tally.sent - is_closed_loop * tally.failed for tally in tallies)
        estimate = min(demand, self.drawn.capacity_rps * scene.measured_seconds)
        return max(estimate, *(tally.good for tally in tallies), 1)

    @property
    def score(self) -> float:
        return self.admitted[MAIN].good / self.attainable

    @property
    def baseline_score(self) -> float:
        return self.baseline[MAIN].good / self.attainable

    @property
    def is_worse(self) -> bool:
        return self.score < self.baseline_score - NOISE

    @property
    def background_ratio(self) -> float | None:
        """The background's throughput, relative to that without admission control; None if that is zero."""
        if BACKGROUND not in self.baseline or not self.baseline[BACKGROUND].throughput_rps:
            return None
        return self.admitted[BACKGROUND].throughput_rps / self.baseline[BACKGROUND].throughput_rps

    @property
    def group(self) -> str:
        """Its background, or else how well it goes without admission control."""
        if BACKGROUND in self.baseline:
            return self.drawn.traits[0]
        tally = self.baseline[MAIN]
        if tally.good >= 0.95 * tally.sent:
            return "easy"
        return "tight" if tally.good >= 0.5 * tally.sent else "overloaded"


def compare(seed: int) -> Comparison:
    """Play a seed's scene with and without admission control."""
    drawn = draw_scene(seed)
    return Comparison(drawn, Simulation(drawn.scene).play(), Simulation(drawn.scene, has_admission=False).play())


def print_scene(result: Comparison, *, is_verbose: bool) -> None:
    drawn = result.drawn
    scores = f"{result.baseline_score:.2f} -> {result.score:.2f}{' WORSE' if result.is_worse else ''}"
    print(f"seed {drawn.scene.seed}: {scores}, {result.group}, load {drawn.load:.2f}", *drawn.traits[1:], sep=", ")
    if is_verbose:
        print(f"  {drawn.scene}")
        for name, tally in result.admitted.items():
            print(f"  {name}: {dict(result.baseline[name].outcomes)} -> {dict(tally.outcomes)}", flush=True)


def add_row(report: Report, name: str, results: Sequence[Comparison]) -> None:
    """Add the means of some scenes, if there are any, and check them against their target."""
    if not results:
        return
    score = fmean(result.score for result in results)
    ratios = [result.background_ratio for result in results if result.background_ratio is not None]
    report.row(
        scenes=name,
        count=len(results),
        score=score,
        without=fmean(result.baseline_score for result in results),
        worse=sum(result.is_worse for result in results),
        refused_pct=100 * fmean(each.admitted[MAIN].refused / max(each.admitted[MAIN].sent, 1) for each in results),
        background=median(ratios) if ratios else None,
    )
    if minimum := MIN_SCORES.get(name):
        report.check_average(
            f"score of the {name} scenes", score, f">= {minimum}", score >= minimum, scenes=len(results)
        )


def main(argv: list[str]) -> int:
    traits = [trait for group in TRAITS for trait in group]
    parser = make_parser("admission", __doc__, range(100))
    parser.add_argument(
        "--traits", nargs="+", choices=traits, default=(), help="skip the scenes that lack any of these"
    )
    parser.add_argument("--by-trait", action="store_true", help="add a row for each trait")
    parser.add_argument("--verbose", action="store_true", help="print each scene, and why its requests miss the SLO")
    options = parser.parse_args(argv)
    seeds = [seed for seed in select_seeds(options) if set(options.traits) <= set(draw_scene(seed).traits)]
    if not seeds:
        parser.error("no scene matches; widen the range of seeds, or give fewer --traits")
    results = []
    for result in run_all(compare, seeds, options):
        print_scene(result, is_verbose=options.verbose)
        results.append(result)
    report = Report("admission control on random fleets")
    add_row(report, "all", results)
    for group in GROUPS:
        add_row(report, group, [result for result in results if result.group == group])
    for trait in traits:
        if options.by_trait and trait not in GROUPS:
            add_row(report, trait, [result for result in results if trait in result.drawn.traits])
    worse = fmean(result.is_worse for result in results)
    report.goal("share of the scenes that get worse", worse, f"<= {MAX_WORSE_SHARE}", worse <= MAX_WORSE_SHARE)
    return report.finish()
