"""Play a step scene through the real `decide()` and the model of the HPA."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import pairwise
from math import inf
from statistics import fmean
from typing import NamedTuple

from lab.models.servers.profile import ServerProfile
from lab.models.servers.server import Request
from lab.simulations.scaling.crossed.judge import SHORT_UTILISATION, STUCK_SECONDS
from lab.simulations.scaling.init_policy import TrimtabFromInit
from lab.simulations.scaling.profiles import WORK_UNITS, gpu_web_server
from lab.simulations.scaling.scene import Load, Mix, Result, Scene, ramp, tick_times
from lab.simulations.scaling.scrapes import THREADS, ScrapeModel
from lab.simulations.scaling.service import ALLOWED_VIOLATION_RATIO, SYNC_SECONDS, Observation
from lab.simulations.scaling.steps.scenes import (
    DEPENDENCY_SECONDS,
    EVENT_AT,
    SCENE_SECONDS,
    Clients,
    Event,
    ServerKind,
    StepScene,
)
from lab.simulations.scaling.steps.service import StepService
from trimtab_common.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_controller.hpa_model.replica_calculator import Metric, Read

MAX_REPLICAS = 60
CPU_WHEN_FULL = 0.1
"""Far below the HPA's target, so that only the controller adds replicas."""
MIN_TIMEOUT_SECONDS = 30.0
DEPENDENCY_DELAY_TARGETS = 3.0
"""A slow dependency delays each request by this many latency targets."""
DEPENDENCY_ONSETS_SECONDS = (1.0, 120.0)
TICKS_PER_MINUTE = round(60.0 / SYNC_SECONDS)


class Outcome(NamedTuple):
    """A scene's figures from its event on. The peak and the hours are relative to the need.

    Args:
        is_stuck: whether the fleet ends too small, after six late minutes without growth.
        replicas: at the end of each minute.
    """

    seed: int
    labels: tuple[str, ...]
    late_percent: float
    late_minutes: int
    peak: float
    hours: float
    is_stuck: bool
    replicas: list[int]

    def describe(self) -> str:
        """Return the scene's line in a report."""
        figures = f"late {self.late_percent:.1f} %, peak {self.peak:.2f}, hours {self.hours:.2f}, {self.replicas}"
        return f"{self.seed} {' '.join(self.labels)} {figures}{' STUCK' if self.is_stuck else ''}"


class _Controller(TrimtabFromInit):
    """The controller with the policy of `init`, once it knows the scrape interval."""

    def __init__(self, scene: Scene, scrape_seconds: float) -> None:
        super().__init__(scene)
        self._policy = adapt_to_scrape_interval(self._policy, scrape_seconds)


def play(step: StepScene, trace: Callable[[str], None] | None = None) -> Outcome:
    """Run and judge a scene. `trace` gets the controller's changes, line by line."""
    scene = _build_scene(step)
    controller = _Controller(scene, step.scrape_seconds)

    def scale(observation: Observation) -> tuple[int, int, Metric, Read]:
        hpa_inputs = controller(observation)
        if trace is not None and controller.plan is not None:
            open_requests = [pod.server.in_flight for pod in observation.ready]
            for change in controller.plan.changes:
                move = f"{change.before} -> {change.after}, {change.reason}"
                trace(f"{observation.at - EVENT_AT:5.0f} s, open {open_requests}: {move}")
        return hpa_inputs

    result = scene.run(scale, requests=_draw_requests(step, scene), service=StepService(step, scene))
    return _judge(step, result.between(EVENT_AT))


def _judge(step: StepScene, result: Result) -> Outcome:
    late_minutes = [
        after.violations - before.violations > ALLOWED_VIOLATION_RATIO * (after.requests - before.requests)
        for before, after in pairwise(result.totals[::TICKS_PER_MINUTE])
    ]
    replicas = result.replicas[TICKS_PER_MINUTE - 1 :: TICKS_PER_MINUTE]
    return Outcome(
        step.seed,
        step.labels,
        late_percent=100.0 * result.miss_ratio,
        late_minutes=sum(late_minutes),
        peak=max(result.replicas) / step.need,
        hours=fmean(result.replicas) / step.need,
        is_stuck=_is_stuck(step, late_minutes, replicas),
        replicas=replicas,
    )


def _is_stuck(step: StepScene, late_minutes: list[bool], replicas: list[int]) -> bool:
    minutes = round(STUCK_SECONDS / 60.0)
    is_too_small = SHORT_UTILISATION * replicas[-1] < step.busy_replicas(SCENE_SECONDS)
    return is_too_small and all(late_minutes[-minutes:]) and replicas[-1] <= replicas[-minutes - 1]


def _build_scene(step: StepScene) -> Scene:
    is_blocking = step.server is ServerKind.BLOCKING
    return Scene(
        _build_profile(step),
        [Load(step.busy_replicas(at) / step.request_seconds, Mix(0.0, WORK_UNITS)) for at in tick_times(SCENE_SECONDS)],
        initial_replicas=step.replicas,
        startup_seconds=step.startup_seconds,
        seed=step.seed,
        min_replicas=step.replicas,
        max_replicas=MAX_REPLICAS,
        scrapes=ScrapeModel(shares_queue=is_blocking, shares_threads=step.is_page_pooled and not is_blocking),
    )


def _build_profile(step: StepScene) -> ServerProfile:
    slo_seconds = round(step.slo_requests * step.request_seconds, 2)
    profile = replace(
        gpu_web_server(step.request_seconds, slo_seconds, 1, CPU_WHEN_FULL),
        output_sigma=step.sigma,
        hides_wait=step.server is ServerKind.BLOCKING,
        queue_timeout_seconds=max(MIN_TIMEOUT_SECONDS, 2.0 * slo_seconds) if step.clients is Clients.TIMEOUT else inf,
    )
    if step.server is not ServerKind.SHARING:
        return profile
    unit_seconds = step.request_seconds / WORK_UNITS
    curve = ((1, unit_seconds), (2, 2.0 * unit_seconds))
    return replace(profile, step_curve=curve, max_batch_size=THREADS, cpu_cores=round(THREADS / CPU_WHEN_FULL))


def _draw_requests(step: StepScene, scene: Scene) -> Iterable[Request]:
    """Return the arrivals. A slow dependency delays each request before it needs the model, and takes no capacity."""
    if step.event is not Event.SLOW_DEPENDENCY:
        return scene.requests()
    onset_seconds = DEPENDENCY_ONSETS_SECONDS[step.seed // 10 % len(DEPENDENCY_ONSETS_SECONDS)]
    delay_seconds = DEPENDENCY_DELAY_TARGETS * scene.profile.latency_slo_seconds
    requests = list(scene.requests())
    for request in requests:
        if request.at < EVENT_AT + DEPENDENCY_SECONDS:
            request.queued_seconds = delay_seconds * ramp(request.at, EVENT_AT, onset_seconds)
            request.at += request.queued_seconds
    return sorted(requests)
