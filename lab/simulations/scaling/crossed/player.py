"""Play a crossed scene through the real `decide()` and the model of the HPA."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from math import inf

from lab.simulations.scaling.crossed.controllers import Controller, GatewayController, QueueController
from lab.simulations.scaling.crossed.judge import Tick, Verdict, judge
from lab.simulations.scaling.crossed.reports import Finding, compare_periods
from lab.simulations.scaling.crossed.scenes import SCENE_SECONDS, CrossedScene, Trouble, Wait
from lab.simulations.scaling.crossed.services import TroubledGateway, TroubledQueue, TroubledScrapes, TroubledService
from lab.simulations.scaling.profiles import WORK_UNITS, gpu_web_server
from lab.simulations.scaling.scene import Load, Mix, Scene, tick_times
from lab.simulations.scaling.scrapes import Fault
from lab.simulations.scaling.service import Observation
from trimtab_controller.hpa_model.replica_calculator import Metric, Read
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.slo_status import slo_status

MAX_REPLICAS = 40
SLO_REQUESTS = 4.0
"""The latency target, in mean requests."""
CPU_WHEN_FULL = 0.1
"""Far below the HPA's target, so that only the controller adds replicas."""
CLIENT_TIMEOUT_SECONDS = 60.0
"""Applies to a request that waits in a server's socket."""
TRACE_PERIOD_SECONDS = 120.0
"""How often a trace shows a tick that changes nothing."""
SUMMARY_TICKS = 12
"""A scene's line shows the replicas every three minutes."""


@dataclass(frozen=True)
class Outcome:
    """A scene's verdict, its replicas in each tick, and how right its reports were in each period."""

    scene: CrossedScene
    verdict: Verdict
    replicas: list[int]
    findings: tuple[Finding, ...] = ()

    def describe(self) -> str:
        """Return the scene's line in a report."""
        verdict = self.verdict
        flags = {"STUCK": verdict.is_stuck, "RUNAWAY": verdict.is_runaway, "overshoot": verdict.has_overshoot}
        flags |= {str(each): each in self.findings for each in (Finding.FALSELY_MET, Finding.FALSELY_VIOLATED)}
        figures = (
            f"waited {verdict.waited_seconds:.0f} s, late {verdict.late_minutes:.0f} min, "
            f"hours {verdict.hours_ratio:.2f}, {self.replicas[SUMMARY_TICKS - 1 :: SUMMARY_TICKS]}"
        )
        return " ".join((str(self.scene.seed), *self.scene.labels, figures, *filter(flags.get, flags)))


def play(crossed: CrossedScene, trace: Callable[[str], None] | None = None) -> Outcome:
    """Run and judge a scene. `trace` gets the controller's reasons, line by line."""
    scene = _build_scene(crossed)
    service, controller = _build_system(crossed, scene)
    ticks: list[Tick] = []

    def scale_and_record(observation: Observation) -> tuple[int, int, Metric, Read]:
        at = observation.at
        hpa_inputs = controller(observation)
        status, _ = slo_status(None if controller.plan is None else controller.plan.level)
        lost_pods = service.count_lost_pods(at)
        tick = Tick(at, len(service.pods), lost_pods, service.requests, service.slo_violations(at), status)
        ticks.append(tick)
        if trace is not None and controller.plan is not None:
            for line in _describe_tick(tick, len(service.ready), controller.plan):
                trace(line)
        return hpa_inputs

    scene.run(scale_and_record, service=service)
    return Outcome(crossed, judge(crossed, ticks), [tick.replicas for tick in ticks], tuple(compare_periods(ticks)))


def _build_scene(crossed: CrossedScene) -> Scene:
    slo_seconds = round(SLO_REQUESTS * crossed.request_seconds, 1)
    profile = replace(
        gpu_web_server(crossed.request_seconds, slo_seconds, crossed.slots, CPU_WHEN_FULL),
        hides_wait=crossed.is_blocking,
        queue_timeout_seconds=CLIENT_TIMEOUT_SECONDS if crossed.wait is Wait.SOCKET else inf,
    )
    faults = (Fault(crossed.trouble_at, crossed.trouble_ends_at),) if crossed.trouble is Trouble.SILENCE else ()
    return Scene(
        profile,
        [_load(crossed, at) for at in tick_times(SCENE_SECONDS)],
        initial_replicas=crossed.replicas,
        startup_seconds=crossed.startup_seconds,
        seed=crossed.seed,
        min_replicas=crossed.replicas,
        max_replicas=MAX_REPLICAS,
        scrapes=TroubledScrapes(
            shares_queue=crossed.is_blocking,
            shares_threads=crossed.is_page_pooled,
            faults=faults,
            store_lag_seconds=crossed.lag_seconds,
            crossed=crossed,
        ),
    )


def _load(crossed: CrossedScene, at: float) -> Load:
    cost = crossed.request_cost(at)
    return Load(crossed.offered_slots(at) / cost / crossed.request_seconds, Mix(0.0, cost * WORK_UNITS))


def _build_system(crossed: CrossedScene, scene: Scene) -> tuple[TroubledService, Controller]:
    if crossed.wait is Wait.SOCKET:
        return TroubledService(crossed, scene.profile, scene.seed, scene.scrapes), Controller(crossed, scene)
    if crossed.wait is Wait.GATEWAY:
        gateway = TroubledGateway(crossed, scene, crossed.replicas * crossed.slots)
        return gateway, GatewayController(crossed, scene, gateway)
    queue = TroubledQueue(crossed, scene, crossed.workers)
    return queue, QueueController(crossed, scene, queue, {"perInstance": crossed.per_instance})


def _describe_tick(tick: Tick, ready: int, plan: Plan) -> Iterator[str]:
    changes = [change for change in plan.changes if not change.field.startswith("weight")]
    if changes or tick.at % TRACE_PERIOD_SECONDS == 0:
        clients = f"{tick.late_requests} of {tick.requests} late, SLO {tick.slo_status}"
        yield f"{tick.at:5.0f} s  {ready}/{tick.replicas} ready, {clients}"
        yield from (f"         {each.field} {each.before} -> {each.after}: {each.reason}" for each in changes)
        yield from (f"         {each.field} held: {each.reason}" for each in plan.holds)
