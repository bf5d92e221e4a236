"""Plays a workload in the simulator: behind the gateway, one FIFO queue, or a hash."""

import asyncio
from collections.abc import Sequence
from functools import partial
from math import inf
from statistics import fmean
from typing import NamedTuple
from zlib import crc32

from lab.models.haproxy import Haproxy
from lab.models.servers.calls import Call, Reply
from lab.models.servers.plain import Server
from lab.simulations.gateway.rules import replacing
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.scripted import Run, play, play_peer
from lab.simulations.gateway.timers import scale_timers
from lab.simulations.swaps.workloads import Workload

SECONDS_WITH_LOADS = 2.0
"""A typical request with its share of the loads, to which the gateway's polling is scaled."""


class Latency(NamedTuple):
    mean: float
    p95: float
    longest: float


class ByHash:
    """Sends each model to one server."""

    def __init__(self, servers: Sequence[Server]) -> None:
        self._servers = servers

    async def send(self, call: Call) -> Reply:
        server = self._servers[crc32(call.model.encode()) % len(self._servers)]
        return Reply(await asyncio.shield(server.submit(call).done))


def play_hash(workload: Workload) -> Run:
    return play_peer(*workload, ByHash)


def play_fifo(workload: Workload) -> Run:
    return play_peer(*workload, partial(Haproxy, maxconn=workload.fleet.spec.slots))


def play_least_connections(workload: Workload) -> Run:
    return play_peer(*workload, Haproxy)


def play_gateway(workload: Workload, flags: Sequence[str] = ()) -> Run:
    with replacing(scale_timers(Scene(work_seconds=SECONDS_WITH_LOADS))):
        return play(*workload, flags)


def measure(run: Run, workload: Workload) -> Latency:
    """Summarize a run. A request that has not succeeded counts as infinitely late."""
    seconds = sorted(run.latencies)
    seconds += [inf] * (len(workload.calls) - len(seconds))
    return Latency(fmean(seconds), seconds[int(0.95 * len(seconds))], seconds[-1])
