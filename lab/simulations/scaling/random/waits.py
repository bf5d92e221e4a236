"""Judge the autoscaler on random scenes in which the servers' latency leaves out a wait, or only seems to.

Each scene is played beside a control with the same servers and load, no queue in front, a latency that includes the
wait, and quick scrapes. A request is late if its client waits for longer than the SLO.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from random import Random
from statistics import fmean, median
from typing import Any, NamedTuple

from lab.models.servers.profile import ServerProfile
from lab.simulations.report import Report
from lab.simulations.runner import CONTROLLER_PATH, make_parser, run_all, select_seeds
from lab.simulations.scaling.controls import measure_capacity_rps, sized_scene
from lab.simulations.scaling.init_policy import TrimtabFromInit
from lab.simulations.scaling.profiles import WORK_UNITS, cpu_server, gpu_web_server
from lab.simulations.scaling.random.command import (
    MAX_FASTAPI_SLO_SECONDS,
    MAX_RPS,
    SCENE_SECONDS,
    STARTUP_SECONDS,
    draw_traffic,
    log_uniform,
    with_drifting_cost,
)
from lab.simulations.scaling.random.fronts import (
    GatewayService,
    QueueService,
    RandomService,
    TrimtabWithGateway,
    TrimtabWithQueue,
)
from lab.simulations.scaling.scene import HOUR, Load, Mix, Result, Scene, tick_times
from lab.simulations.scaling.scrapes import Fault, ScrapeModel
from lab.simulations.scaling.service import ALLOWED_VIOLATION_RATIO

BLOCKED_SCRAPES = ScrapeModel(shares_queue=True)
DOUBLING_AT = 0.5 * HOUR
DOUBLING_SCENE_SECONDS = 1.5 * HOUR
MAX_HOURS_RATIO = 1.1
MAX_LOST_SHARE = 0.07
"""The share of the blocking scenes by which fewer than controls may be within the SLO."""
MAX_EXTRA_LATE_PERCENT = 5.0


@dataclass(frozen=True)
class WaitScene:
    """A scene, and what stands in front of its servers.

    Args:
        front: `least-request`, `random`, `gateway` or `queue`.
        concurrency: that section of the policy, for the queue.
    """

    scene: Scene
    front: str
    concurrency: dict[str, Any] | None = None

    def play(self) -> Result:
        """Run the scene under the policy that `init` writes."""
        scene = self.scene
        if self.front == "gateway":
            gateway = GatewayService(scene)
            return scene.run(TrimtabWithGateway(scene, gateway), service=gateway)
        if self.concurrency is not None:
            workers = QueueService(scene)
            return scene.run(TrimtabWithQueue(scene, workers, self.concurrency), service=workers)
        service = RandomService(scene.profile, scene.seed, scene.scrapes) if self.front == "random" else None
        return scene.run(TrimtabFromInit(scene), service=service)

    def control(self) -> WaitScene:
        """Return the same servers and load, with a latency that includes every wait."""
        profile = replace(self.scene.profile, hides_wait=False)
        front = "random" if self.front == "random" else "least-request"
        return WaitScene(replace(self.scene, profile=profile, scrapes=None), front)


def _draw_workers(rng: Random, *, hides_wait: bool, has_timeout: bool = True) -> ServerProfile:
    """Draw a FastAPI server with a few workers, whose model is not on the CPU."""
    workers = rng.choice((1, 1, 2, 4))
    seconds = log_uniform(rng, 0.5 * workers, 15.0)
    slo_seconds = round(min(seconds * rng.uniform(4.0, 8.0), MAX_FASTAPI_SLO_SECONDS), 1)
    server = replace(gpu_web_server(seconds, slo_seconds, workers, rng.uniform(0.05, 0.3)), hides_wait=hides_wait)
    return replace(server, queue_timeout_seconds=rng.choice((2.0, 10.0)) * slo_seconds) if has_timeout else server


def _draw_blocking(rng: Random, seed: int) -> WaitScene:
    scene = draw_traffic(rng, with_drifting_cost(rng, _draw_workers(rng, hides_wait=True)), seed)
    return WaitScene(replace(scene, scrapes=BLOCKED_SCRAPES), rng.choice(("least-request", "random", "gateway")))


def _draw_doubling(rng: Random, seed: int) -> WaitScene:
    server = _draw_workers(rng, hides_wait=True)
    mix = Mix(0.0, WORK_UNITS)
    capacity_rps = measure_capacity_rps(server, mix)
    factors = [1.0 if at < DOUBLING_AT else 2.0 for at in tick_times(DOUBLING_SCENE_SECONDS)]
    loads = [Load(capacity_rps * factor, mix) for factor in factors]
    replicas = max(min(rng.uniform(3.0, 7.0), MAX_RPS / 2.0 / capacity_rps), 2.0)
    scene = sized_scene(server, loads, factors, replicas, startup_seconds=rng.choice(STARTUP_SECONDS[:2]), seed=seed)
    return WaitScene(replace(scene, scrapes=BLOCKED_SCRAPES), rng.choice(("least-request", "random", "gateway")))


def _draw_queue(rng: Random, seed: int) -> WaitScene:
    blocks = rng.random() < 0.5
    server = _draw_workers(rng, hides_wait=blocks, has_timeout=False)
    scene = draw_traffic(rng, with_drifting_cost(rng, server), seed)
    concurrency = {"perInstance": server.max_batch_size * rng.choice((1, 1, 2)), "adaptive": rng.random() < 0.5}
    return WaitScene(replace(scene, scrapes=ScrapeModel(shares_queue=blocks)), "queue", concurrency)


def _draw_awkward(rng: Random, seed: int) -> WaitScene:
    """Draw servers whose latency includes their queue, and one reason for slow or missing scrapes."""
    trouble = ("page", "cpu", "network", "restart")[seed % 4]
    if trouble == "cpu":
        cores = rng.choice((1, 2))
        seconds = cores * log_uniform(rng, 0.5, 2.5)
        server = cpu_server(seconds, round(seconds * rng.uniform(4.0, 10.0), 1), cores)
    else:
        slots = rng.choice((1, 2, 4, 8))
        seconds = slots * log_uniform(rng, 0.3, 2.0)
        slo_seconds = round(min(seconds * rng.uniform(2.5, 6.0), MAX_FASTAPI_SLO_SECONDS), 1)
        server = gpu_web_server(seconds, slo_seconds, slots, rng.uniform(0.05, 0.3))
    starts = [rng.uniform(0.1, 0.9) * SCENE_SECONDS for _ in range(rng.randint(1, 3))]
    periods = tuple((start, start + log_uniform(rng, 30.0, 900.0)) for start in starts)
    models = {
        "page": ScrapeModel(page_seconds=log_uniform(rng, 0.5, 6.0)),
        # A synchronous metrics route also waits for one of the server's threads.
        "cpu": ScrapeModel(page_seconds=log_uniform(rng, 0.02, 0.5), shares_cpu=True, shares_queue=True),
        "network": ScrapeModel(faults=tuple(Fault(*period, rng.choice((1.0, 1.0, 0.3))) for period in periods)),
        "restart": ScrapeModel(outages=periods),
    }
    scene = draw_traffic(rng, with_drifting_cost(rng, server), seed)
    return WaitScene(replace(scene, scrapes=models[trouble]), "least-request")


KINDS: dict[str, Callable[[Random, int], WaitScene]] = {
    "blocking": _draw_blocking,
    "queue": _draw_queue,
    "awkward-scrapes": _draw_awkward,
    "doubling": _draw_doubling,
}


def draw_wait_scene(kind: str, seed: int) -> WaitScene:
    """Return a seed's scene of one kind."""
    return KINDS[kind](Random(f"{kind}:{seed}"), seed)


class Score(NamedTuple):
    """One run of one scene."""

    late_ratio: float
    hours: float
    peak_replicas: int

    @classmethod
    def of(cls, result: Result) -> Score:
        """Score a run."""
        return cls(result.miss_ratio, result.hours, max(result.replicas))

    def __str__(self) -> str:
        return "{:5.1%} late, {:5.1f} hours, peak {:2}".format(*self)


class Pair(NamedTuple):
    """A scene's run, and that of its control."""

    trimtab: Score
    control: Score


def _play_pair(task: tuple[str, int]) -> Pair:
    scene = draw_wait_scene(*task)
    return Pair(Score.of(scene.play()), Score.of(scene.control().play()))


def _summarize(scores: Sequence[Score], controls: Sequence[Score]) -> dict[str, float]:
    pairs = list(zip(scores, controls, strict=True))
    return {
        "within_slo": sum(score.late_ratio <= ALLOWED_VIOLATION_RATIO for score in scores),
        "mean_late_%": 100.0 * fmean(score.late_ratio for score in scores),
        "mean_hours": fmean(score.hours for score in scores),
        "median_hours_ratio": median(score.hours / control.hours for score, control in pairs),
        "median_peak_ratio": median(score.peak_replicas / control.peak_replicas for score, control in pairs),
    }


def _report_kind(report: Report, kind: str, pairs: Sequence[Pair]) -> None:
    """Add the rows and the checks of one kind of scene."""
    controls = [pair.control for pair in pairs]
    trimtab = _summarize([pair.trimtab for pair in pairs], controls)
    control = _summarize(controls, controls)
    report.row(kind=kind, scenes=len(pairs), run="trimtab", **trimtab)
    report.row(kind=kind, scenes=len(pairs), run="control", **control)

    def check(name: str, value: float, most: float) -> None:
        report.check_average(f"{kind}: {name}", value, f"<= {most:g}", value <= most, scenes=len(pairs))

    if kind == "doubling":
        ratio = trimtab["median_peak_ratio"]
        report.goal(f"{kind}: median_peak_ratio", ratio, "<= 1", ratio <= 1.0)
        return
    check("median_hours_ratio", trimtab["median_hours_ratio"], MAX_HOURS_RATIO)
    if kind == "blocking":
        most_lost = round(MAX_LOST_SHARE * len(pairs))
        check("fewer scenes within the SLO", control["within_slo"] - trimtab["within_slo"], most_lost)
    else:
        check(
            "further late requests, in points", trimtab["mean_late_%"] - control["mean_late_%"], MAX_EXTRA_LATE_PERCENT
        )


def main(argv: list[str]) -> int:
    """Run the scenes of a range of seeds, and return the exit code."""
    parser = make_parser("scaling-waits", __doc__, range(20))
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=list(KINDS))
    options = parser.parse_args(argv)
    by_kind: dict[str, list[Pair]] = {kind: [] for kind in options.kinds}
    tasks = [(kind, seed) for seed in select_seeds(options) for kind in by_kind]
    report = Report(f"hidden waits, with {CONTROLLER_PATH}")
    for (kind, seed), pair in zip(tasks, run_all(_play_pair, tasks, options), strict=True):
        by_kind[kind].append(pair)
        print(f"{kind:15} {seed:5}  trimtab {pair.trimtab} | control {pair.control}", flush=True)
    for kind, pairs in by_kind.items():
        _report_kind(report, kind, pairs)
    return report.finish()
