"""Plays a scene through the whole loop, until its fleet has scaled down or the holds have passed."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

import yaml

from lab.clock import loop
from lab.simulations.gateway.rules import replacing
from lab.simulations.scaling.loop.api_server import ApiServer
from lab.simulations.scaling.loop.checks import Outcome
from lab.simulations.scaling.loop.controller import Controller
from lab.simulations.scaling.loop.deployment import Deployment
from lab.simulations.scaling.loop.gateway import SLOW_TIMERS, run_gateway
from lab.simulations.scaling.loop.hpa import HpaController
from lab.simulations.scaling.loop.load import Load, find_fixed_replicas
from lab.simulations.scaling.loop.manifests import build_hpa
from lab.simulations.scaling.loop.policy import write_policy
from lab.simulations.scaling.loop.scenes import ScalingScene
from lab.simulations.scaling.loop.store import Store
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import known
from trimtab_controller.model.tick import PolicyTick

HOLD_SECONDS = 20 * 60
"""The time to reach the minimum: five minutes each for the rate, Trimtab's hold, the HPA's hold, and the steps."""
RESERVE_SECONDS = 70 * 60
"""The documented reserve after a surge. It extends that time while the plan names it."""
REACTION_SECONDS = 60
"""A scale-up this soon after the last request still answers the load."""
IDLE_RUN_SECONDS = 120
"""Each scene also runs without requests, since a load may take the fleet to its maximum and so hide idle growth."""
MIN_IDLE_SECONDS = 300
"""How long a fleet without load is watched for growth, at least."""


def play(scene: ScalingScene, show: Callable[[str], None] | None = None, *, has_exact_timers: bool = False) -> Outcome:
    """Play a scene. `show` gets the policy, and then a line for each tick."""
    fixed_replicas = find_fixed_replicas(scene)
    with replacing({} if has_exact_timers else SLOW_TIMERS):
        idle = loop.run(_play(replace(scene, shape="none", load_seconds=IDLE_RUN_SECONDS), None, None), scene.seed)
        outcome = loop.run(_play(scene, fixed_replicas, show), scene.seed)
    return replace(outcome, has_idle_growth=outcome.has_idle_growth or idle.has_idle_growth)


async def _play(scene: ScalingScene, fixed_replicas: int | None, show: Callable[[str], None] | None) -> Outcome:
    deployment = Deployment(scene)
    api = ApiServer(deployment)
    if scene.adopted_metrics:
        api.apply_hpa(build_hpa(scene), "kubectl")
    text = write_policy(scene, api)
    if show:
        show(text)
    policy = LoadPolicy.model_validate(yaml.safe_load(text))
    async with run_gateway(policy, deployment, scene.seed) as gateway, asyncio.TaskGroup() as tasks:
        controller = Controller(scene, policy, api, Store(policy, gateway.service))
        load = Load(scene, gateway.envoy, deployment.servers)
        requests = tasks.create_task(load.play())
        background = [tasks.create_task(load.hold_socket(number)) for number in range(scene.idle_sockets)]
        background.append(tasks.create_task(HpaController(scene, api, deployment).run()))
        timeline = _Timeline(scene, deployment)
        with controller.connected():
            while not timeline.is_over:
                tick = controller.tick()
                timeline.record(tick.plan, has_load=not requests.done())
                if show:
                    show(f"{tick.plan.at - timeline.started_at:5.0f} s  {_describe_tick(tick, load)}")
                await asyncio.sleep(policy.spec.interval)
        for task in background:
            task.cancel()
    is_explained = names_target(scene, tick.plan)
    return Outcome(
        scene,
        load.endings,
        mean_replicas=timeline.mean_replicas,
        fixed_replicas=fixed_replicas,
        final_replicas=deployment.replicas,
        has_idle_growth=timeline.has_idle_growth and not is_explained,
        names_target=is_explained,
    )


class _Timeline:
    """When a scene's load and its holds end."""

    def __init__(self, scene: ScalingScene, deployment: Deployment) -> None:
        self._scene = scene
        self._deployment = deployment
        self._now = loop.LoopClock().time
        self.started_at = self._loaded_at = self._now()
        self._quiet_at = self._held_at = self.started_at + scene.load_seconds

    def record(self, plan: Plan, *, has_load: bool) -> None:
        if has_load:
            self._loaded_at = plan.at
            self._quiet_at = max(self._quiet_at, plan.at)
        if has_load or _find_reasons(plan, Code.SurgeReserve):
            self._held_at = min(max(self._quiet_at, plan.at), self._quiet_at + RESERVE_SECONDS)

    @property
    def is_over(self) -> bool:
        if self._deployment.replicas == self._scene.min_replicas:
            return self._now() > self._quiet_at + MIN_IDLE_SECONDS
        return self._now() > self._held_at + HOLD_SECONDS

    @property
    def has_idle_growth(self) -> bool:
        idle_from = self.started_at if self._scene.shape == "none" else self._loaded_at + REACTION_SECONDS
        return any(at >= idle_from for at in self._deployment.grown_at)

    @property
    def mean_replicas(self) -> float:
        seconds = self._scene.load_seconds
        return self._deployment.count_pod_seconds(self.started_at, self.started_at + seconds) / seconds


def _find_reasons(plan: Plan, code: Code) -> list[str]:
    reasons = (reason for hold in plan.holds for reason in (hold.reason, *hold.reason.more))
    return [str(reason) for reason in reasons if reason.code is code]


def names_target(scene: ScalingScene, plan: Plan) -> bool:
    """Return whether a plan blames a target that the user has stated, or the default one of a pod without a GPU."""
    allowed = scene.adopted_metrics.split()
    if scene.cpu_request and scene.has_metrics_server and not scene.has_gpu:
        allowed.append("cpu")
    return any(f"target on {name}" in text for text in _find_reasons(plan, Code.SurplusReplicas) for name in allowed)


def _describe_tick(tick: PolicyTick, load: Load) -> str:
    parts = [f"{tick.service.ready_pods} of {len(tick.service.instances)} pods ready"]
    if traffic := known(tick.service.traffic):
        parts.append(f"{traffic.running} running, {traffic.waiting} waiting, slots {traffic.slots or 'unknown'}")
    parts.append(", ".join(f"{count} {ending}" for ending, count in sorted(load.endings.items())))
    parts += [outcome.detail for outcome in tick.outcomes if outcome.actuator == "hpa"]
    parts += [f"{hold.field}: {hold.reason}" for hold in tick.plan.holds if not hold.field.startswith("weight")]
    return " | ".join(filter(None, parts))
