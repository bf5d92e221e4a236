"""Plays a scene in virtual time, and has each step checked."""

from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from functools import partial
from random import Random

from lab.simulations.life_cycle.autoscalers import Autoscalers
from lab.simulations.life_cycle.checks import SYNC_SECONDS, TICK_SECONDS, Checks, Situation
from lab.simulations.life_cycle.clients import SLOTS, Clients
from lab.simulations.life_cycle.cluster import Cluster
from lab.simulations.life_cycle.controller import Controller, ThreadlessClock
from lab.simulations.life_cycle.queues import BullMq, OwnQueue, Queue
from lab.simulations.life_cycle.redis import run_redis
from lab.simulations.life_cycle.scenes import SCENE_SECONDS, Event, LifeCycleScene


@dataclass
class Outcome:
    """What happened in a scene.

    Attributes:
        violations: the first description of each kind.
    """

    scene: LifeCycleScene
    violations: dict[str, str] = field(default_factory=dict)
    sleeps: int = 0
    wakes: int = 0
    peak_replicas: int = 1


def play(scene: LifeCycleScene, show: Callable[[str], None] | None = None) -> Outcome:
    """Play a scene. `show` gets a line for each event, tick and change of the replicas."""
    return _Player(scene, show).play()


class _Player:
    def __init__(self, scene: LifeCycleScene, show: Callable[[str], None] | None) -> None:
        self._scene = scene
        self._show = show
        self._clock = clock = ThreadlessClock()
        self._cluster = Cluster(scene, clock)
        self._autoscalers = Autoscalers(scene, self._cluster, clock, self._read_metric)
        self._situation = Situation()
        self._outcome = Outcome(scene)
        self._scraped_number: float | None = None
        self._turned_on: tuple[int, ...] = ()

    def play(self) -> Outcome:
        with ExitStack() as stack:
            self._install(stack)
            self._schedule()
            self._clock.advance(SCENE_SECONDS)
            self._uninstall()
        return self._outcome

    def _install(self, stack: ExitStack) -> None:
        scene = self._scene
        redis = stack.enter_context(run_redis(self._clock))
        queue: Queue | None = None
        if scene.bullmq_version:
            queue = self._bullmq = BullMq(redis, scene.bullmq_version)
        elif scene.uses_queue:
            queue = stack.enter_context(closing(OwnQueue(redis)))
        self._clients = Clients(self._cluster, redis, queue, self._clock)
        self._controller = stack.enter_context(
            Controller(scene, self._cluster, self._clients, redis, self._clock).installed()
        )
        self._checks = Checks(
            scene,
            self._situation,
            cluster=self._cluster,
            clients=self._clients,
            controller=self._controller,
            clock=self._clock,
            report=self._report,
        )

    def _schedule(self) -> None:
        scene = self._scene
        random = Random(f"phases {scene.seed}")
        for event in scene.events:
            self._clock.call_later(event.at, partial(self._apply, event, is_begun=True))
            if event.seconds and event.kind != "requests" and event.at + event.seconds < SCENE_SECONDS:
                self._clock.call_later(event.at + event.seconds, partial(self._apply, event, is_begun=False))
        self._repeat(0.0, TICK_SECONDS, self._tick)
        self._repeat(0.5, 1.0, self._serve)
        self._repeat(random.uniform(0, SYNC_SECONDS), SYNC_SECONDS, self._autoscalers.sync_hpa)
        self._repeat(random.uniform(0, scene.scrape_seconds), scene.scrape_seconds, self._scrape)
        if scene.trigger:
            self._repeat(random.uniform(0, scene.polling_seconds), scene.polling_seconds, self._autoscalers.poll_keda)

    def _repeat(self, first_seconds: float, period_seconds: float, step: Callable[[], None]) -> None:
        def run() -> None:
            self._clock.call_later(period_seconds, run)
            self._run_step(step)

        self._clock.call_later(first_seconds, run)

    def _run_step(self, step: Callable[[], None]) -> None:
        """Run a step, and judge what it has done to the replicas."""
        before = len(self._cluster.pods)
        was_ranked = bool(self._clients.ranked_pods)
        step()
        after = len(self._cluster.pods)
        if after == before:
            return
        self._log(f"replicas {before} -> {after}")
        self._outcome.sleeps += not after
        self._outcome.wakes += not before
        self._outcome.peak_replicas = max(self._outcome.peak_replicas, after)
        self._checks.check_scaling(before, after, was_ranked=was_ranked)

    # Steps

    def _tick(self) -> None:
        self._controller.tick()
        self._turned_on = ()
        self._read_writes()
        self._checks.check_number()
        policy = self._controller.policy
        self._clients.follow_ranking = policy is not None and policy.spec.mode == "enforce"
        if self._show and self._controller.is_running:
            plan = self._controller.plan
            decision = f"number {plan.desired_replicas}, {plan.sentence()}" if plan else "no policy"
            self._log(f"{len(self._clients.ranked_pods)} ranked, limit {self._clients.limit}, {decision}")

    def _read_writes(self) -> None:
        self._clients.refresh()
        self._checks.check_writes()

    def _serve(self) -> None:
        """Dispatch the waiting requests, and run the per-second loop if it has anything new to see."""
        self._clients.dispatch()
        inputs = len(self._clients.waiting), self._clients.count_running(), len(self._cluster.ready_pods)
        if inputs != self._turned_on:
            self._turned_on = inputs
            if self._controller.turn():
                self._tick()
        self._checks.check_second()

    def _scrape(self) -> None:
        self._scraped_number = self._read_number()

    def _read_number(self) -> float | None:
        return None if self._controller.plan is None else self._controller.plan.desired_replicas

    def _read_metric(self) -> float | None:
        if not self._scene.reads_trimtab:
            return self._clients.count_running() / SLOTS
        return self._read_number() if self._scene.trigger == "direct" else self._scraped_number

    # Events

    def _apply(self, event: Event, *, is_begun: bool) -> None:
        self._log(str(event) if is_begun else f"end of {event.kind}")
        self._turned_on = ()
        situation = self._situation
        detail = event.detail if is_begun else ""
        match event.kind:
            case "requests":
                self._send(event)
            case "pause":
                self._set_pause(detail)
            case "edit":
                self._controller.edit(detail)
                situation.edit = detail
                situation.edited_at = self._clock.time()
            case "restart" if is_begun:
                self._controller.stop(is_killed=detail == "killed")
                self._read_writes()
            case "restart":
                self._controller.start()
                situation.edited_at = situation.paused_at = self._clock.time()  # it may only now learn of either
            case "denial":
                self._controller.deny(detail)
            case "outage":
                self._cluster.is_down = is_begun
            case "trigger":
                situation.is_other_trigger_active = self._autoscalers.is_other_trigger_active = is_begun
            case _:
                self._operate_bullmq(event, is_begun=is_begun)

    def _send(self, event: Event) -> None:
        number, _, kind = event.detail.partition(" ")
        self._clients.send(int(number), event.seconds, kind)

    def _operate_bullmq(self, event: Event, *, is_begun: bool) -> None:
        if event.kind == "queue pause":
            self._bullmq.set_paused(is_paused=is_begun)
            self._situation.is_queue_paused = is_begun
        else:
            self._bullmq.set_limit(int(event.detail))
            self._situation.persons_limit = self._clients.limit = int(event.detail)

    def _set_pause(self, pause: str) -> None:
        name, _, value = (pause or self._situation.pause).partition("=")
        self._cluster.annotate(name, value if pause else None)
        self._situation.pause = pause
        self._situation.paused_at = self._clock.time()

    def _uninstall(self) -> None:
        """An uninstall ends, at the latest after the pause, and leaves nothing stopped that depends on Trimtab."""
        self._controller.deny("")
        was_asleep = not self._cluster.pods
        failures = self._controller.uninstall()
        if failures and self._situation.pause:
            self._set_pause("")
            failures = self._controller.uninstall()
        if was_asleep:  # KEDA also follows an observed policy to zero, and then the uninstall must wake the workload
            self._cluster.has_writes = False
        self._read_writes()
        annotations = self._cluster.read_scaler()["metadata"].get("annotations", {})
        failures += [f"{name} is left" for name in annotations if name.startswith("trimtab/policy")]
        if not self._cluster.pods and self._scene.trigger != "servers":
            failures.append("the workload is left asleep")
        if self._clients.limit == 0:
            failures.append("the queue is left with a limit of 0")
        if failures:
            self._report("uninstall", failures[0])

    def _report(self, kind: str, description: str) -> None:
        self._outcome.violations.setdefault(kind, f"at {self._clock.elapsed:.0f} s, {description}")

    def _log(self, text: str) -> None:
        if self._show:
            self._show(f"{self._clock.elapsed:6.1f} s  {text}")
