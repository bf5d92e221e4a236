"""Draws an autoscaler, a policy, and half an hour of requests and operations from a seed."""

from dataclasses import dataclass, replace
from random import Random
from typing import NamedTuple

SCENE_SECONDS = 1800
KEDA_PAUSE = "autoscaling.keda.sh/paused"
PAUSES = ("trimtab/paused=true", "trimtab/paused=in", "trimtab/paused=out")
KEDA_PAUSES = (f"{KEDA_PAUSE}=true", f"{KEDA_PAUSE}-scale-in=true", f"{KEDA_PAUSE}-scale-out=true")
POLICY_EDITS = ("observe", "observe", "no idleAfter", "no concurrency", "removed")
BULLMQ_EDITS = (*POLICY_EDITS, "no output")
JOB_KINDS = ("", "", "prioritized", "delayed")
ENDINGS = ("terminated", "killed")
PERSONS_LIMITS = ("3", "7")
"""Trimtab never sets these, so it can tell them from its own."""


class Event(NamedTuple):
    """Something that begins at a time, and lasts for some seconds.

    Attributes:
        kind: one of the following, each with its `detail`.
            `requests`: their number, and for BullMQ one of `JOB_KINDS`.
            `pause`: the annotation.
            `edit`: one of `BULLMQ_EDITS`.
            `restart`, during which the controller is down: one of `ENDINGS`.
            `denial`, during which Redis refuses the controller: `all keys` or `BullMQ's keys`.
            `limit`, which a person sets in BullMQ: its value.
            `outage` of the servers, activity of the second `trigger`, and `queue pause`: none.
    """

    at: float
    kind: str
    seconds: float
    detail: str = ""


@dataclass(frozen=True)
class LifeCycleScene:
    """One service, which is uninstalled after its events.

    Attributes:
        trigger: what KEDA reads: Trimtab's number `direct` or through `prometheus`, or the `servers`' load.
            Without one, the service has an HPA.
        bounds: the ScaledObject's `minReplicaCount` is `zero` or `one`, or it has an `idle` count of zero.
        uses_queue: whether the requests are jobs in the queue. Otherwise, their clients follow the ranking.
        bullmq_version: 5 or 6 if that queue is BullMQ's, and otherwise 0.
        second_trigger: whether the ScaledObject has one, such as for office hours, as its `first` or its `last`.
        reports_triggers: whether KEDA writes `status.triggersActivity`.
        is_enforced: if not, the policy observes from its first day.
    """

    seed: int = 0
    trigger: str = "direct"
    bounds: str = "zero"
    polling_seconds: int = 5
    cooldown_seconds: int = 30
    scrape_seconds: int = 15
    startup_seconds: int = 40
    idle_after_seconds: int = 60
    uses_queue: bool = False
    bullmq_version: int = 0
    second_trigger: str = ""
    reports_triggers: bool = False
    is_enforced: bool = True
    events: tuple[Event, ...] = ()

    @property
    def reads_trimtab(self) -> bool:
        """Whether KEDA scales by `trimtab_desired_replicas`."""
        return self.trigger in {"direct", "prometheus"}


def draw_scene(seed: int) -> LifeCycleScene:
    """Return a seed's scene."""
    random = Random(f"life cycle {seed}")
    trigger = random.choice(("", "", "direct", "direct", "prometheus", "prometheus", "servers"))
    uses_queue = random.random() < 0.55
    scene = LifeCycleScene(
        seed=seed,
        trigger=trigger,
        bounds=random.choice(("zero", "zero", "zero", "idle", "one")),
        polling_seconds=random.choice((1, 5, 30)),
        cooldown_seconds=random.choice((0, 10, 30, 300)),
        scrape_seconds=random.choice((15, 30)),
        startup_seconds=random.choice((5, 40, 120)),
        idle_after_seconds=random.choice((30, 60, 180)),
        uses_queue=uses_queue,
        bullmq_version=random.choice((0, 5, 6)) if uses_queue else 0,
        second_trigger=random.choice(("", "", "first", "last")) if trigger else "",
        reports_triggers=bool(trigger) and random.random() < 0.5,
        is_enforced=random.random() < 0.93,
    )
    return replace(scene, events=tuple(sorted(_draw_events(random, scene))))


def _draw_events(random: Random, scene: LifeCycleScene) -> list[Event]:
    edits = _draw_periods(random, "edit", BULLMQ_EDITS if scene.bullmq_version else POLICY_EDITS, 900)
    outages = _draw_periods(random, "outage", ("",), 300)
    restarts = _draw_periods(random, "restart", ENDINGS, 90)
    for edit in edits:  # people edit a policy when something is wrong, and often restart the controller too
        if random.random() < 0.4:
            outages.append(Event(edit.at - random.uniform(20, 90), "outage", random.uniform(90, 200)))
        if random.random() < 0.5:
            at = edit.at + random.uniform(-60, 60)
            restarts.append(Event(at, "restart", random.uniform(5, 120), random.choice(ENDINGS)))
    denied_keys = ("all keys", "BullMQ's keys") if scene.bullmq_version else ("all keys",)
    events = _draw_requests(random, scene) + edits + _drop_overlaps(outages) + _drop_overlaps(restarts)
    events += _draw_periods(random, "pause", PAUSES + KEDA_PAUSES if scene.trigger else PAUSES, 600)
    events += _draw_periods(random, "denial", denied_keys, 300)
    if scene.second_trigger:
        events.append(Event(random.uniform(0, 900), "trigger", random.uniform(60, SCENE_SECONDS)))
    if scene.bullmq_version:
        events += _draw_periods(random, "queue pause", ("",), 600)
        times = [0.0, *(edit.at + random.uniform(-30, 120) for edit in edits)]
        chosen = (at for at in times if at >= 0 and random.random() < 0.4)
        events += [Event(at, "limit", 0, random.choice(PERSONS_LIMITS)) for at in chosen]
    return events


def _drop_overlaps(periods: list[Event]) -> list[Event]:
    """Return the periods that begin within the scene, and after the end of the previous one."""
    kept = []
    ends_at = 0.0
    for period in sorted(periods):
        if period.at > ends_at:
            kept.append(period)
            ends_at = period.at + period.seconds
    return kept


def _draw_requests(random: Random, scene: LifeCycleScene) -> list[Event]:
    """Draw bursts. Half of the gaps end at about the time when the service falls asleep."""
    events = []
    at = random.uniform(0, 60)
    while at < SCENE_SECONDS:
        seconds = random.choice((2, 20, 60))
        kind = random.choice(JOB_KINDS) if scene.bullmq_version else ""
        events.append(Event(at, "requests", seconds, f"{random.choice((1, 1, 12))} {kind}".strip()))
        close_gap_seconds = scene.idle_after_seconds + random.uniform(60, 180)
        at += seconds + random.choice((close_gap_seconds, random.uniform(0, 700)))
    return events


def _draw_periods(random: Random, kind: str, details: tuple[str, ...], longest_seconds: float) -> list[Event]:
    """Draw periods that do not overlap. The last may outlast the scene."""
    events = []
    at = random.uniform(0, 2 * SCENE_SECONDS)
    while at < SCENE_SECONDS:
        seconds = random.uniform(5, longest_seconds)
        events.append(Event(at, kind, seconds, random.choice(details)))
        at += seconds + random.uniform(1, SCENE_SECONDS)
    return events
