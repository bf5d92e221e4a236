"""Plays a scene in virtual time behind the gateway and behind HAProxy, and shrinks a harmed one."""

import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from random import Random

from lab.clock import loop
from lab.models.haproxy import Haproxy
from lab.process import LabError
from lab.simulations.gateway.backlog import Backlog, ModelledBacklog, describe_backlog
from lab.simulations.gateway.combining import Audit
from lab.simulations.gateway.gateway import RandomGateway, keep_url_file, serve
from lab.simulations.gateway.leaks import find_leaks
from lab.simulations.gateway.redis import run_redis
from lab.simulations.gateway.rules import RULES, replacing
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.stored_jobs import StoredBacklog
from lab.simulations.gateway.timers import scale_timers
from lab.simulations.gateway.verdict import Outcome, Verdict
from lab.simulations.gateway.world import World

UNSHRUNK_FIELDS = ("seed", "requests", "work_seconds", "load")
REPLAY_WORK_SECONDS = 0.3
"""Shrinking tries requests of this length, with which a replay in real time takes about a minute."""

type Player = Callable[[Scene], Outcome]


def play_gateway(scene: Scene, *, without: Sequence[str] = (), has_exact_timers: bool = False) -> Outcome:
    """Play a scene behind the gateway, with these rules turned off. An exception counts as a violation."""
    timers = {} if has_exact_timers or scene.has_redis or scene.has_departures else scale_timers(scene)
    with replacing(timers, *(RULES[name].replacements for name in without)):
        try:
            return loop.run(_play_gateway(scene), scene.seed)
        except LabError:
            raise
        except Exception:  # noqa: BLE001 - it is the scene's result
            return Outcome(violations={"exception": traceback.format_exc()})


async def _play_gateway(scene: Scene) -> Outcome:
    world = World(scene)
    flags = scene.flags
    async with AsyncExitStack() as stack:
        if scene.join_at or scene.leave_at or scene.drain_at:
            flags.append(f"--url-file={stack.enter_context(keep_url_file(world.servers))}")
        redis_url = stack.enter_context(run_redis(scene.seed)) if scene.has_redis else ""
        if redis_url:
            flags.append(f"--redis-url={redis_url}")
        seeds = range(scene.seed, scene.seed + scene.gateways)
        gateways = [await stack.enter_async_context(serve(world.servers, flags, seed)) for seed in seeds]
        for gateway in gateways:
            gateway.envoy.count_held = world.invariants.count_held
        audit = Audit(world)
        if scene.combine_limit:
            gateways = [audit.attach(gateway, Random(f"envoy {scene.seed}")) for gateway in gateways]
        balancer = RandomGateway(gateways, Random(f"gateways {scene.seed}"))
        backlog: Backlog = ModelledBacklog(balancer, gateways[0].count_job_slots, describe_backlog(scene))
        if redis_url and scene.has_jobs:
            backlog = StoredBacklog(gateways, redis_url)
        outcome = await world.play(balancer, backlog)
        for gateway in gateways:
            if leaks := await find_leaks(gateway.picker, max(scene.longest_seconds, 1)):
                outcome.violations["leak"] = str(leaks)
    return replace(outcome, violations=outcome.violations | audit.violations, combined=audit.combined)


def play_haproxy(scene: Scene, random: Random | None = None) -> Outcome:
    """Play a scene behind the baseline. Its backlog has one worker for each slot."""

    async def play() -> Outcome:
        world = World(scene)
        haproxy = Haproxy(world.servers, scene.stated_slots, scene.timeout_seconds, random)
        backlog = ModelledBacklog(haproxy, lambda: scene.servers * scene.slots, describe_backlog(scene))
        return await world.play(haproxy, backlog)

    return loop.run(play())


def play_control(scene: Scene) -> Outcome:
    """Play a scene behind HAProxy with random ties, which shows how often chance alone counts as harm."""
    return play_haproxy(scene, Random(scene.seed))


def judge(scene: Scene, play: Player = play_gateway, baseline: Outcome | None = None) -> Verdict:
    """Play a scene behind a contender, and behind HAProxy unless that outcome is given."""
    started_at = time.process_time()
    return Verdict(scene, play(scene), baseline or play_haproxy(scene), round(time.process_time() - started_at, 3))


def shrink(scene: Scene, play: Player = play_gateway, harm: str = "") -> Verdict:
    """Remove each feature without which a harm remains; by default, the scene's first."""
    smallest = judge(scene, play)
    if not smallest.harms:
        return smallest
    harm = harm or smallest.harms[0]
    steps = [{name: getattr(Scene, name)} for name in reversed(scene.features) if name not in UNSHRUNK_FIELDS]
    for step in (*steps, {"work_seconds": REPLAY_WORK_SECONDS}):
        smaller = replace(smallest.scene, **step)
        if not smaller.problem and harm in (verdict := judge(smaller, play)).harms:
            smallest = verdict
    return smallest
