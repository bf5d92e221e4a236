"""Play a scene with the controller's weights, equal weights or the true speeds, on the same requests and draws."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from heapq import merge
from math import inf
from operator import itemgetter
from random import Random
from statistics import fmean
from typing import Literal

from lab.simulations.ranking.controller import Controller
from lab.simulations.ranking.metrics import SCRAPE_SECONDS, ScrapeTarget
from lab.simulations.ranking.readers import Reader
from lab.simulations.ranking.scenes import SLOWDOWN, WARM_UP_SECONDS, RankingScene
from lab.simulations.ranking.servers import KINDS
from trimtab_controller.model.plan import Plan

INTERVAL_SECONDS = 15.0
"""The policy's default `interval`."""
RECOVERED_SCENE_SHARE = 0.9
"""From this share of a scene on, its event is long over, and every server should have its weight back."""

type Weighting = Literal["controller", "equal", "true"]
type Action = Callable[[float], None]


@dataclass(frozen=True, slots=True)
class RankingOutcome:
    """One run's result, after the warm-up.

    Attributes:
        mean_seconds: the latency of the successes.
        logged_share: the evaluations that reported a change of weights.
        recovered_weight: the first server's mean weight at the end, as a multiple of its share of the true speeds.
    """

    mean_seconds: float
    failed_share: float
    logged_share: float
    recovered_weight: float = 1.0


def play(scene: RankingScene, weighting: Weighting, on_plan: Callable[[Plan], None] | None = None) -> RankingOutcome:
    """Play a scene until its last request has ended."""
    return _Run(scene, weighting, on_plan).play()


class _Run:
    def __init__(self, scene: RankingScene, weighting: Weighting, on_plan: Callable[[Plan], None] | None) -> None:
        self._scene = scene
        self._weighting = weighting
        self._on_plan = on_plan
        self._servers = [KINDS[scene.kind](*each) for each in zip(scene.speeds, scene.server_slots, strict=True)]
        self._targets = [ScrapeTarget(server, scene.usage, scene.work_seconds) for server in self._servers]
        self._reader = Reader(scene.reader, self._servers, scene.seed)
        self._controller = Controller(scene)
        self._ready = range(len(self._servers))
        self._event = "none"
        self._logged: list[bool] = []
        self._recovered_weights: list[float] = []

    def play(self) -> RankingOutcome:
        scene = self._scene
        rng = Random(f"requests {scene.seed}")
        arrival_rps = scene.arrival_rps
        arrives_at = rng.expovariate(arrival_rps)
        failed = 0
        for now, action in self._timeline():
            while arrives_at < now:
                work = scene.work_seconds * rng.lognormvariate(-(scene.work_sigma**2) / 2.0, scene.work_sigma)
                number = self._reader.choose(arrives_at)
                draw = rng.random()
                if draw < scene.bad_share + self._own_share("failures", number):
                    self._servers[number].fail()
                    failed += arrives_at >= WARM_UP_SECONDS
                elif 1.0 - draw <= self._rejected_share(number):
                    self._servers[number].reject()
                    failed += arrives_at >= WARM_UP_SECONDS
                else:
                    self._servers[number].submit(arrives_at, work)
                arrives_at += rng.expovariate(arrival_rps)
            action(now)
        latencies = []
        for server in self._servers:
            server.advance(inf)
            latencies += [seconds for arrived_at, seconds in server.responses if arrived_at >= WARM_UP_SECONDS]
        failed_share = failed / (failed + len(latencies))
        logged_share = fmean(self._logged or [0.0])
        return RankingOutcome(fmean(latencies), failed_share, logged_share, fmean(self._recovered_weights or [1.0]))

    def _own_share(self, event: str, number: int) -> float:
        """Return the share of its requests that a server now fails through this event."""
        return self._scene.failing_share if self._event == event and number < self._scene.failing_servers else 0.0

    def _rejected_share(self, number: int) -> float:
        """Return the share of its requests that a server now answers with a 4xx."""
        burst_share = self._scene.failing_share if self._event == "bad-input" else 0.0
        return self._scene.invalid_share + burst_share + self._own_share("rejections", number)

    def _timeline(self) -> Iterator[tuple[float, Action]]:
        """Return the event, the evaluations and the scrapes, in order. Each server is scraped at its own offset."""
        start, end = self._scene.event_span
        event = [(start, partial(self._set_event, self._scene.event)), (end, partial(self._set_event, "none"))]
        periodic = [self._repeat(self._publish, 0.0, INTERVAL_SECONDS)]
        if self._weighting == "controller":
            offsets = Random(f"scrapes {self._scene.seed}")
            for number in range(len(self._servers)):
                offset = offsets.uniform(-SCRAPE_SECONDS, 0.0)
                periodic.append(self._repeat(partial(self._scrape, number), offset, SCRAPE_SECONDS))
                periodic.append(self._strays(number))
        return merge(event, *periodic, key=itemgetter(0))

    def _repeat(self, action: Action, first: float, period: float) -> Iterator[tuple[float, Action]]:
        return ((first + count * period, action) for count in range(int(self._scene.seconds / period)))

    def _strays(self, number: int) -> Iterator[tuple[float, Action]]:
        """Yield a server's stray requests. They take no slot, so only the controller's run needs them."""
        scene = self._scene
        if not scene.stray_rps:
            return
        rng = Random(f"strays {scene.seed} {number}")
        now = rng.random() / scene.stray_rps
        while now < scene.seconds:
            yield now, partial(self._reject_stray, number)
            now += 1.0 / scene.stray_rps if scene.has_periodic_strays else rng.expovariate(scene.stray_rps)

    def _reject_stray(self, number: int, _now: float) -> None:
        if number in self._ready:
            self._servers[number].reject()

    def _set_event(self, event: str, now: float) -> None:
        first = self._servers[0]
        first.advance(now)
        first.speed = self._scene.speeds[0] * {"pause": 0.0, "slowdown": 1.0 / SLOWDOWN}.get(event, 1.0)
        self._event = event
        self._ready = range(1 if event == "new-pod" else 0, len(self._servers))

    def _scrape(self, number: int, now: float) -> None:
        if number in self._ready and now > 0.0:
            self._targets[number].scrape(now)

    def _publish(self, now: float) -> None:
        if self._weighting == "equal":
            self._reader.follow(dict.fromkeys(self._ready, 1.0))
        elif self._weighting == "true":
            self._reader.follow({number: self._true_speed(number) for number in self._ready})
        else:
            plan = self._controller.evaluate(now, {number: self._targets[number] for number in self._ready})
            self._reader.follow(self._controller.weights)
            if now >= WARM_UP_SECONDS:
                self._logged.append(any(change.field.startswith("weight") for change in plan.changes))
            if now >= RECOVERED_SCENE_SHARE * self._scene.seconds:
                true_share = self._true_speed(0) / sum(map(self._true_speed, self._ready))
                self._recovered_weights.append(self._controller.weights[0] / true_share)
            if self._on_plan:
                self._on_plan(plan)

    def _true_speed(self, number: int) -> float:
        """Return a server's capacity, which is 0 while it fails. A pause is no change of speed."""
        server = self._servers[number]
        is_failing = self._own_share("failures", number) or self._own_share("rejections", number)
        return 0.0 if is_failing else (server.speed or self._scene.speeds[number]) * server.slots
