"""Random scenes. Their `perInstance` may be too low, right or too high, and their SLO loose, tight or unattainable."""

from dataclasses import replace
from math import ceil
from random import Random
from typing import NamedTuple

from lab.simulations.limit.fleet import TICK_SECONDS, hold_limit
from lab.simulations.limit.metrics import quantile
from lab.simulations.limit.scenes import Kind, LimitScene

MIN_SECONDS = 1800.0
MAX_SECONDS = 7200.0
WANTED_REQUESTS = 4000
MAX_RPS = 20.0
MAX_COSTLY_RPS = 8.0
"""Faster fleets are drawn again, to save CPU time. The lower bound is for refusals, gateways and autoscaling."""
PROBE_REQUESTS = 600
SHIPPED_SLO_SECONDS = 0.5
MAX_SLO_SECONDS = 3600.0
TIMEOUT_FACTORS = {(0.1, 0.0): 4, (0.3, 0.0): 6, (0.3, 0.1): 18, (0.7, 0.0): 15, (1.2, 0.0): 40}
"""By `sigma` and `long_share`, a timeout in mean requests that an idle server almost never exceeds."""
PATIENT_KINDS: tuple[Kind, ...] = ("queue", "queue", "batch", "batch", "share", "thrash")


class _Probe(NamedTuple):
    """A backlog's throughput and its latencies at the SLO's quantile, under one limit."""

    rps: float
    seconds: float
    ttft_seconds: float
    itl_seconds: float


def _probe(scene: LimitScene, per_instance: int) -> _Probe:
    steady = replace(scene, client="workers", rps=0.0, slowdown=1.0, added_servers=0, outage_seconds=0.0)
    fleet = hold_limit(replace(steady, seconds=PROBE_REQUESTS / scene.capacity_rps), per_instance)
    calls = fleet.served
    if not calls:  # servers that thrash badly
        return _probe(scene, scene.slots)
    return _Probe(
        max(fleet.ledger.completed, 1) / fleet.timeline.now,
        quantile(call.seconds for call in calls),
        quantile(call.ttft_seconds for call in calls),
        quantile(call.itl_seconds for call in calls),
    )


def _draw_servers(rng: Random, scene: LimitScene, max_rps: float, durations: tuple[float, ...]) -> LimitScene:
    """Draw the servers, the work and `concurrency`."""
    sigma, long_share = rng.choice(tuple(TIMEOUT_FACTORS))
    scene = replace(scene, work_seconds=rng.choice(durations), sigma=sigma, long_share=long_share)
    while True:
        slots = rng.choice((8, 16, 32) if scene.token_seconds else (1, 2, 4, 8, 16))
        scene = replace(scene, servers=rng.choice((2, 3, 4, 6)), slots=slots)
        if scene.capacity_rps <= max_rps:
            break
    seconds = min(max(WANTED_REQUESTS / scene.capacity_rps, MIN_SECONDS), MAX_SECONDS)
    return replace(
        scene,
        seconds=TICK_SECONDS * round(seconds / TICK_SECONDS),
        per_instance=rng.choice((5, 5, max(slots // 4, 1), max(slots // 2, 1), slots, 2 * slots, 4 * slots)),
        is_adaptive=rng.random() < 0.5,
    )


def _draw_disturbances(rng: Random, scene: LimitScene) -> LimitScene:
    if rng.random() < 1 / 7:
        scene = replace(scene, bad_share=0.08, bad_status=rng.choice((422, 500)))
    return replace(
        scene,
        first_server_speed=rng.choice((1.0, 1.0, 1.0, 0.4)),
        slowdown=rng.choice((1.0, 1.0, 1.0, 3.0)),
        drift=rng.choice((0.0, 0.0, 0.0, 0.25)),
        added_servers=rng.choice((0, 0, 0, scene.servers)),
    )


def _draw_traffic(rng: Random, scene: LimitScene) -> LimitScene:
    """Draw a backlog, one beside direct requests, or arrivals."""
    traffic = rng.choice(("backlog", "backlog", "shared", "arrivals"))
    if traffic == "shared":
        direct_rps = round(0.2 * scene.capacity_rps * scene.first_server_speed, 4)
        return replace(scene, direct_rps=direct_rps, direct_size=rng.choice((0.2, 1.0)))
    if traffic == "arrivals":
        return replace(scene, rps=round(rng.choice((0.5, 0.8, 0.8, 1.3)) * _probe(scene, scene.per_instance).rps, 4))
    return scene


def _set_slo(scene: LimitScene, strictness: str) -> LimitScene:
    match strictness:
        case "loose":
            seconds = 3.0 * _probe(scene, max(scene.per_instance, scene.slots)).seconds
        case "fitting":
            seconds = 2.0 * _probe(scene, scene.slots).seconds
        case "tight":
            seconds = 0.8 * _probe(scene, scene.per_instance).seconds
        case "unattainable":
            seconds = 0.5 * _probe(scene, 1).seconds
        case "shipped":
            seconds = SHIPPED_SLO_SECONDS
        case _:
            return scene
    return replace(scene, slo_seconds=round(min(seconds, MAX_SLO_SECONDS), 3))


def _draw_kind(rng: Random, seed: int, kinds: tuple[Kind, ...]) -> LimitScene:
    scene = LimitScene(seed, kind=rng.choice(kinds))
    return replace(scene, batch_slowdown=rng.choice((0.05, 0.15, 0.4))) if scene.kind == "batch" else scene


def _draw_queue(rng: Random, seed: int) -> LimitScene:
    scene = _draw_kind(rng, seed, (*PATIENT_KINDS, "queue", "refuse"))
    durations = (0.3, 0.3, 1.0, 1.0, 4.0, 15.0, 60.0)
    if scene.kind == "refuse":
        scene = _draw_disturbances(rng, _draw_servers(rng, scene, MAX_COSTLY_RPS, durations))
        scene = replace(scene, refusal_status=rng.choice((503, 503, 429)))
    else:
        scene = _draw_disturbances(rng, _draw_servers(rng, scene, MAX_RPS, (0.1, *durations)))
        scene = _draw_traffic(rng, replace(scene, routes_at_random=rng.random() < 0.25))
    scene = _set_slo(scene, rng.choice(("unset", "loose", "tight", "unattainable", "shipped")))
    if scene.kind == "queue" and rng.random() < 1 / 3:
        factor = TIMEOUT_FACTORS[scene.sigma, scene.long_share]
        scene = replace(scene, timeout_seconds=round(factor * scene.work_seconds / scene.first_server_speed, 3))
    if rng.random() < 0.3:
        return replace(scene, client="bullmq")
    return replace(scene, outage_seconds=60.0) if rng.random() < 0.1 else scene


def _draw_admission(rng: Random, seed: int) -> LimitScene:
    scene = _draw_servers(rng, _draw_kind(rng, seed, PATIENT_KINDS), MAX_COSTLY_RPS, (0.3, 1.0, 1.0, 4.0, 15.0))
    scene = _draw_disturbances(rng, scene)
    scene = _set_slo(scene, rng.choice(("unset", "loose", "fitting", "fitting", "tight", "tight", "unattainable")))
    load = rng.choice((0.5, 0.8, 1.1, 1.5) if scene.states_slo else (0.5, 0.8))
    return replace(scene, client="gateway", rps=round(load * scene.capacity_rps, 4), swing=rng.choice((1.0, 1.0, 3.0)))


def _draw_llm(rng: Random, seed: int) -> LimitScene:
    scene = LimitScene(
        seed, kind="batch", batch_slowdown=rng.choice((0.03, 0.08, 0.2)), token_seconds=rng.choice((0.015, 0.03, 0.05))
    )
    durations = tuple(tokens * scene.token_seconds for tokens in (100, 200, 500))
    scene = _draw_traffic(rng, _draw_disturbances(rng, _draw_servers(rng, scene, MAX_RPS, durations)))
    if rng.random() < 1 / 3:
        return scene
    loose = (scene.slots, 2.0)
    half_batch = (scene.slots // 2, 1.1)
    tight = (scene.per_instance, 0.8)
    unattainable = (1, 0.5)
    per_instance, factor = rng.choice((loose, half_batch, half_batch, tight, unattainable))
    probe = _probe(scene, per_instance)
    ttft_seconds = max(factor * probe.ttft_seconds, rng.choice((1.0, 2.0, 5.0)))
    return replace(scene, ttft_seconds=round(ttft_seconds, 3), itl_seconds=round(factor * probe.itl_seconds, 3))


def _draw_scaling(rng: Random, seed: int) -> LimitScene:
    scene = _draw_servers(rng, _draw_kind(rng, seed, PATIENT_KINDS), MAX_COSTLY_RPS, (0.5, 1.0, 4.0, 15.0))
    cpu_target = rng.choice((0, 0, 70))
    scene = _set_slo(scene, rng.choice(("loose", "fitting", "fitting", "unset" if cpu_target else "loose")))
    swing = rng.choice((1.0, 2.0, 4.0))
    return replace(
        scene,
        seconds=3600.0,
        rps=round(scene.capacity_rps, 4),
        swing=swing,
        servers=ceil(scene.servers / swing / 0.7),
        max_replicas=4 * scene.servers,
        cpu_target=cpu_target,
        startup_seconds=rng.choice((30.0, 60.0, 180.0)),
        is_adaptive=rng.random() < 0.8,
    )


FAMILIES = {"queue": _draw_queue, "admission": _draw_admission, "llm": _draw_llm, "scaling": _draw_scaling}
DEFAULT_MIX = ("queue", "queue", "queue", "admission", "llm")


def draw_scene(seed: int, family: str | None = None) -> LimitScene:
    """Return a seed's scene of a family. Without one, the seeds take turns through `DEFAULT_MIX`."""
    family = family or DEFAULT_MIX[seed % len(DEFAULT_MIX)]
    return FAMILIES[family](Random(f"{family} {seed}"), seed)
