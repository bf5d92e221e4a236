"""Judge the rule for servers with slots beside models of Knative, Ray Serve and KEDA, on the same requests.

Each seed gives one scene of each family. Hours are relative to the smallest fixed fleet that meets the SLO, and a scene
counts only if there is one. A request that a stopping pod cuts is a miss.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from math import ceil, inf
from statistics import fmean, median
from typing import NamedTuple

from lab.models.servers.server import Request
from lab.simulations.report import Report
from lab.simulations.runner import make_parser, run_all, select_seeds
from lab.simulations.scaling.peers.controller import TrimtabBehindGateway
from lab.simulations.scaling.peers.fleet import Fleet
from lab.simulations.scaling.peers.models import Fixed, Keda, Knative, RayServe
from lab.simulations.scaling.peers.scenes import FAMILIES, SlotScene, draw
from lab.simulations.scaling.service import ALLOWED_VIOLATION_RATIO, SYNC_SECONDS

MIN_WITHIN_SLO_PERCENT = 93.0
MAX_PEER_LEAD_SCENES = 2

type Run = Callable[[SlotScene, Sequence[Request]], Fleet]
PEERS: dict[str, Run] = {
    # Knative and Ray Serve drain a replica themselves, so they get all the time that it takes.
    "knative": lambda scene, requests: Fleet(scene, grace_seconds=inf, stops_idle_first=False).run(Knative(), requests),
    "ray": lambda scene, requests: Fleet(scene, grace_seconds=inf, stops_idle_first=False).run(RayServe(), requests),
    "keda": lambda scene, requests: Fleet(scene, stops_idle_first=False).run(Keda(), requests),
    "keda-long-grace": lambda scene, requests: Fleet(scene, grace_seconds=inf, stops_idle_first=False).run(
        Keda(), requests
    ),
}


def run_trimtab(scene: SlotScene, requests: Sequence[Request], *, states_slots: bool = True) -> Fleet:
    """Run a scene in which the policy alone decides whether requests wait for a slot."""
    controller = TrimtabBehindGateway(scene.scene, scene.slots if states_slots else None)
    return Fleet(scene, enforces_slots=controller.slots is not None).run(controller, requests)


SCALERS: dict[str, Run] = {
    "trimtab": run_trimtab,
    "trimtab-no-slots": partial(run_trimtab, states_slots=False),
    **PEERS,
}


class Score(NamedTuple):
    """One scaler in one scene."""

    miss_ratio: float
    hours_ratio: float
    cut: int


def smallest_fixed_hours(slot_scene: SlotScene, requests: Sequence[Request]) -> float | None:
    """Return the hours of the smallest fixed fleet that meets the SLO; None if the maximum does not."""
    scene, slots, _ = slot_scene
    replica_seconds = sum(request.output_tokens for request in requests) * scene.profile.step_seconds[slots] / slots
    for replicas in range(ceil(replica_seconds / (SYNC_SECONDS * len(scene.loads))), scene.max_replicas + 1):
        fleet = Fleet(slot_scene._replace(scene=replace(scene, initial_replicas=replicas)))
        if fleet.run(Fixed(), requests, ALLOWED_VIOLATION_RATIO * len(requests)).miss_ratio <= ALLOWED_VIOLATION_RATIO:
            return fleet.hours
    return None


def _score(task: tuple[str, int, list[str]]) -> dict[str, Score]:
    family, seed, scalers = task
    slot_scene = draw(family, seed)
    requests = list(slot_scene.scene.requests())
    fixed_hours = smallest_fixed_hours(slot_scene, requests)
    if fixed_hours is None:
        return {}
    fleets = {name: SCALERS[name](slot_scene, requests) for name in scalers}
    return {name: Score(fleet.miss_ratio, fleet.hours / fixed_hours, fleet.cut) for name, fleet in fleets.items()}


def _summarize(scores: Sequence[Score]) -> dict[str, float]:
    return {
        "scenes": len(scores),
        "within_slo": sum(score.miss_ratio <= ALLOWED_VIOLATION_RATIO for score in scores),
        "mean_miss_%": 100.0 * fmean(score.miss_ratio for score in scores),
        "median_hours": median(score.hours_ratio for score in scores),
        "cut": sum(score.cut for score in scores),
    }


def _check(report: Report, rows: dict[str, dict[str, float]]) -> None:
    own = rows["trimtab"]
    percent = 100.0 * own["within_slo"] / own["scenes"]
    report.check_average(
        "within_slo_%",
        percent,
        f">= {MIN_WITHIN_SLO_PERCENT:g}",
        percent >= MIN_WITHIN_SLO_PERCENT,
        scenes=own["scenes"],
    )
    for peer in filter(rows.__contains__, PEERS):
        lead = rows[peer]["within_slo"] - own["within_slo"]
        report.goal(f"lead of {peer}, in scenes", lead, f"<= {MAX_PEER_LEAD_SCENES}", lead <= MAX_PEER_LEAD_SCENES)
        ratio = own["median_hours"] / rows[peer]["median_hours"]
        report.goal(f"hours relative to {peer}", ratio, "< 1", ratio < 1.0)


def main(argv: list[str]) -> int:
    """Run the scenes of a range of seeds, and return the exit code."""
    parser = make_parser("scaling-peers", __doc__, range(5000, 5017))
    parser.add_argument("--families", nargs="+", choices=FAMILIES, default=list(FAMILIES))
    parser.add_argument("--scalers", nargs="+", choices=SCALERS, default=list(SCALERS))
    options = parser.parse_args(argv)
    tasks = [(family, seed, options.scalers) for seed in select_seeds(options) for family in options.families]
    report = Report("servers with slots, beside models of other autoscalers")
    groups: dict[str, list[dict[str, Score]]] = {family: [] for family in (*options.families, "all")}
    for (family, seed, _), scores in zip(tasks, run_all(_score, tasks, options), strict=True):
        line = " | ".join(f"{name} {score.miss_ratio:5.1%} {score.hours_ratio:.2f}" for name, score in scores.items())
        print(f"{family:14}{seed:5}  {line or 'not counted: no fixed fleet meets the SLO'}", flush=True)
        if scores:
            groups[family].append(scores)
            groups["all"].append(scores)
    report.check("scenes that count", len(groups["all"]), ">= 1", bool(groups["all"]))
    for family, scenes in groups.items():
        rows = {name: _summarize([scores[name] for scores in scenes]) for name in options.scalers if scenes}
        for name, cells in rows.items():
            report.row(family=family, scaler=name, **cells)
        if family == "all" and "trimtab" in rows:
            _check(report, rows)
    return report.finish()
