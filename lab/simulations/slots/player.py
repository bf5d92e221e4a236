"""Plays a scene through the real gateways, their job forwarders and Redis."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from math import inf
from random import Random
from statistics import fmean
from typing import NamedTuple

from lab.clock import loop
from lab.models.servers.calls import Call
from lab.models.servers.plain import build_servers
from lab.simulations.gateway.clients import Clients
from lab.simulations.gateway.gateway import RandomGateway, serve
from lab.simulations.gateway.redis import run_redis
from lab.simulations.gateway.stored_jobs import StoredBacklog
from lab.simulations.slots.scenes import LEARNING_REQUESTS, SlotScene


class Outcome(NamedTuple):
    """What has happened after the first requests.

    Attributes:
        slowdown: the successful requests' mean latency, relative to their time on a server.
        utilisation: the share of the slots' time that requests and jobs have used.
        learned_slots: at the end, for each gateway and server; infinity where refusals have shown no limit.
    """

    requests: int
    failed: int
    slowdown: float
    utilisation: float
    learned_slots: list[float]


def play(scene: SlotScene) -> Outcome:
    """Play a scene in virtual time."""
    return loop.run(_play(scene), scene.base.seed)


async def _play(scene: SlotScene) -> Outcome:
    base = scene.base
    calls = scene.draw_calls()
    servers = build_servers(replace(base.server_spec, slots=scene.first_slots), base.speeds)
    random = Random(f"gateways {base.seed}")
    job_random = Random(f"jobs {base.seed}")

    def set_final_slots(call: Call) -> None:
        if call.number == LEARNING_REQUESTS:
            for server in servers:
                server.slots = base.slots

    async with AsyncExitStack() as stack:
        url = stack.enter_context(run_redis(base.seed, scene.redis_seconds))
        flags = [*base.flags, f"--redis-url={url}"]
        seeds = range(base.seed, base.seed + base.gateways)
        gateways = [await stack.enter_async_context(serve(servers, flags, seed)) for seed in seeds]
        clients = Clients(RandomGateway(gateways, random))
        clients.on_call = set_final_slots
        started_at = asyncio.get_running_loop().time()
        async with asyncio.TaskGroup() as tasks:
            if base.has_jobs:
                jobs = tasks.create_task(StoredBacklog(gateways, url).run(lambda: job_random.choice(calls)))
            records = await clients.play(calls)
            learners = [engine.state.capacity.learner for each in gateways for engine in each.service.pool.engines]
            learned_slots = [each.verdict.limit if each.refuses_when_busy else inf for each in learners]
            if base.has_jobs:
                jobs.cancel()

    judged = [each for each in records if each.call.number >= LEARNING_REQUESTS]
    successes = [each for each in judged if each.reply.status == 200]
    first_at = started_at + calls[LEARNING_REQUESTS].at_seconds
    last_at = started_at + calls[-1].at_seconds
    work_seconds = sum(call.seconds for server in servers for at, call in server.starts if first_at <= at < last_at)
    return Outcome(
        requests=len(judged),
        failed=len(judged) - len(successes),
        slowdown=fmean(each.seconds for each in successes) / fmean(each.call.seconds for each in successes),
        utilisation=work_seconds / ((last_at - first_at) * base.servers * base.slots),
        learned_slots=learned_slots,
    )
