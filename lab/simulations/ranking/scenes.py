"""Draw a fleet, its signals, its readers and one event from a seed."""

from dataclasses import dataclass, replace
from math import exp, log
from random import Random

WARM_UP_SECONDS = 180.0
"""Requests that arrive before this are not judged, as the first rate windows are still filling."""
MIN_SECONDS = 1500.0
MAX_SECONDS = 30_000.0
MIN_REQUESTS = 1000
MAX_REQUESTS = 60_000
PAUSE_SECONDS = 30.0
SLOWDOWN = 3.0
REMAINING_CAPACITY = {"slowdown": 1.0 / SLOWDOWN, "failures": 0.0, "rejections": 0.0, "new-pod": 0.0}
"""The share of its capacity that a server keeps during an event."""
EVENTS = ("none", "none", "pause", "slowdown", "failures", "new-pod", "rejections", "bad-input")
STRAY_RATIOS = (0.03, 0.1, 0.3, 1.0)
"""A server's stray requests, as multiples of an equal share of the traffic."""
STRAY_SCENE_SHARE = 0.4
SLOTS = {"queue": (1, 1, 1, 2, 4, 16, 32), "batch": (4, 8, 16, 32), "share": (1, 1, 2, 4, 16)}


@dataclass(frozen=True, slots=True)
class RankingScene:
    """A service and its traffic.

    Attributes:
        speeds: each server's speed on one request.
        sizes: each server's multiple of `slots`; empty if all are equal.
        load: the share of the capacity that is in use while the fleet is at its weakest.
        work_sigma: the standard deviation of the logarithm of a request's work.
        usage: `none`; `cpu`; `bursting`, a CPU usage of three times the pod's request; `idle-cpu`, as on a GPU pod; or
            `gpu`, which adds the GPU's utilisation to that.
        per_instance: the policy's `concurrency.perInstance`, which need not be the true number of slots.
        bad_share: the requests that fail on any server.
        invalid_share: the requests that any server answers with a 4xx.
        event: `none`; `pause`, `slowdown` or `new-pod`, of the first server; `failures` (5xx) or `rejections` (4xx),
            on the first `failing_servers`; or `bad-input`, which all servers answer with a 4xx.
        failing_share: the requests that those servers fail or reject during the event.
        reader: `one-draw`, `two-draws`, or `round-robin`, which ignores the weights.
        stray_rps: the requests that each server gets whatever its weight, and answers with a 4xx, as from a monitor
            with a stale key. They are not judged.
        has_periodic_strays: whether those come at fixed intervals, and not at random.
    """

    seed: int = 0
    kind: str = "queue"
    speeds: tuple[float, ...] = (1.0, 1.0, 1.0)
    slots: int = 1
    sizes: tuple[int, ...] = ()
    load: float = 0.5
    work_seconds: float = 0.3
    work_sigma: float = 0.3
    usage: str = "none"
    has_in_flight: bool = True
    per_instance: int | None = None
    states_slo: bool = True
    bad_share: float = 0.0
    invalid_share: float = 0.0
    event: str = "none"
    failing_share: float = 1.0
    failing_servers: int = 1
    reader: str = "one-draw"
    stray_rps: float = 0.0
    has_periodic_strays: bool = False

    @property
    def server_slots(self) -> list[int]:
        """Each server's slots."""
        return [self.slots * size for size in self.sizes or [1] * len(self.speeds)]

    @property
    def arrival_rps(self) -> float:
        """The mean rate of the Poisson arrivals."""
        capacities = [speed * slots for speed, slots in zip(self.speeds, self.server_slots, strict=True)]
        affected = REMAINING_CAPACITY.get(self.event, 1.0) * sum(capacities[: self.failing_servers])
        return self.load * (affected + sum(capacities[self.failing_servers :])) / self.work_seconds

    @property
    def seconds(self) -> float:
        """The length. A queue's mean settles in a number of requests that grows with 1 / (1 - load)²."""
        requests = max(2.0 * MIN_REQUESTS, 20.0 * len(self.speeds) / (1.0 - self.load) ** 2)
        return min(max(requests / self.arrival_rps, 100.0 * self.work_seconds, MIN_SECONDS), MAX_SECONDS)

    @property
    def event_span(self) -> tuple[float, float]:
        """When the event starts and ends. For a new pod, that is the time before it is ready."""
        start = self.seconds / 3.0
        if self.event == "new-pod":
            return 0.0, start
        return start, start + PAUSE_SECONDS if self.event == "pause" else 2.0 * start


def draw_scene(seed: int) -> RankingScene:
    """Return a seed's scene. It has enough requests for a verdict, and few enough to play in about a second."""
    rng = Random(f"ranking {seed}")
    kind = rng.choice(("queue", "queue", "batch", "share"))
    while True:
        scene = _draw_candidate(rng, seed, kind)
        if MIN_REQUESTS <= scene.arrival_rps * scene.seconds <= MAX_REQUESTS:
            break
    if rng.random() < STRAY_SCENE_SHARE:
        stray_rps = round(rng.choice(STRAY_RATIOS) * scene.arrival_rps / len(scene.speeds), 5)
        return replace(scene, stray_rps=stray_rps, has_periodic_strays=rng.random() < 0.5)
    return scene


def _draw_candidate(rng: Random, seed: int, kind: str) -> RankingScene:
    count = rng.choice((2, 2, 3, 3, 4, 4, 6, 10, 20))
    slots = rng.choice(SLOTS[kind])
    inequality = rng.choice(("none", "none", "none", "one-slow", "speeds", "sizes"))
    speeds = [rng.choice((0.5, 0.75, 1.0)) if inequality == "speeds" else 1.0 for _ in range(count)]
    if inequality == "one-slow":
        speeds[-1] = rng.choice((0.33, 0.5))
    event = rng.choice(EVENTS)
    return RankingScene(
        seed=seed,
        kind=kind,
        speeds=tuple(speeds),
        slots=slots,
        sizes=tuple(rng.choice((1, 2)) for _ in range(count)) if inequality == "sizes" else (),
        load=round(rng.triangular(0.1, 0.9, 0.9), 2),  # weights matter most, and do most harm, at a high load
        work_seconds=round(exp(rng.uniform(log(0.05), log(60.0))), 3),
        work_sigma=rng.choice((0.1, 0.3, 0.8)),
        usage=rng.choice(("none", "none", "cpu", "cpu", "bursting", "idle-cpu", "idle-cpu", "gpu")),
        has_in_flight=rng.random() < 0.75,
        per_instance=rng.choice((None, None, None, slots, slots, 5)),
        states_slo=rng.random() < 0.7,
        bad_share=rng.choice((0.0, 0.0, 0.0, 0.01)),
        invalid_share=rng.choice((0.0, 0.0, 0.0, 0.02, 0.2)),
        event=event,
        failing_servers=rng.choice((1, 1, 2 * count // 3)) if event == "rejections" else 1,
        failing_share=rng.choice((0.3, 1.0)),
        reader=rng.choice(("one-draw",) * 6 + ("two-draws",) * 3 + ("round-robin",)),
    )
