"""Play a scene's seed through all clients at once, and record the responses and the rankings."""

import asyncio
import time
from dataclasses import dataclass, field
from random import Random

from aiohttp import ClientSession

from bench.real_models.ranking.clients import BALANCER, Pick, Readings, build_clients
from bench.real_models.ranking.control_plane import NAMESPACE, ControlPlane, start_control_plane
from bench.real_models.ranking.scenes import SCENES, Arrival
from lab.process import LabError
from trimtab import Balancer
from trimtab.contract import Ranking
from trimtab_gateway.commands.compare.player import Request, open_session, send_request

POLL_SECONDS = 0.25
"""Well below the scrape interval, so that no client's figures are much older than they must be."""
REQUEST_TIMEOUT_SECONDS = 120
MAX_RANKING_AGE_SECONDS = 20
"""An older ranking means that the controller has stalled, and the run would only measure fixed weights."""


@dataclass(frozen=True)
class Response:
    sent_at_seconds: float
    server: int
    latency_seconds: float
    failure: str = ""


@dataclass(frozen=True)
class Snapshot:
    """A published ranking. The lists are in the order of the servers, and not of their ranks."""

    at_seconds: float
    seq: int
    weights: list[float]
    latencies_seconds: list[float | None]
    states: list[str]


@dataclass(frozen=True)
class RankingRun:
    """One client's run, including the warm-up."""

    workload: str
    client: str
    seed: int
    responses: list[Response] = field(default_factory=list)
    rankings: list[Snapshot] = field(default_factory=list)

    def record_ranking(self, ranking: Ranking, urls: list[str], at_seconds: float) -> None:
        """Keep a ranking, unless it is the same as the last one."""
        if self.rankings and self.rankings[-1].seq == ranking.seq:
            return
        by_url = {row.endpoint: row for row in ranking.endpoints}
        rows = [by_url.get(url) for url in urls]
        weights = [row.weight if row else 0.0 for row in rows]
        latencies = [row.latency if row else None for row in rows]
        states = [f"{row.state} {row.why}".strip() if row else "absent" for row in rows]
        self.rankings.append(Snapshot(at_seconds, ranking.seq, weights, latencies, states))


def measure_scene(fleets: dict[str, list[str]], workload: str, seed: int) -> list[RankingRun]:
    with start_control_plane(fleets) as plane, Balancer(f"{NAMESPACE}/{BALANCER}", plane.redis_url) as balancer:
        return asyncio.run(_Player(fleets, plane, workload, seed).play(balancer))


class _Player:
    def __init__(self, fleets: dict[str, list[str]], plane: ControlPlane, workload: str, seed: int) -> None:
        self._fleets = fleets
        self._plane = plane
        self._scene = SCENES[workload]
        self._arrivals = self._scene.draw_arrivals(seed)
        self._order = Random(f"order {seed}")
        self._readings = Readings()
        self._runs = {client: RankingRun(workload, client, seed) for client in fleets}
        self._started = time.monotonic()

    async def play(self, balancer: Balancer) -> list[RankingRun]:
        clients = build_clients(self._fleets, self._readings, balancer)
        await asyncio.gather(self._send_arrivals(clients), self._poll())
        return list(self._runs.values())

    def _elapsed_seconds(self) -> float:
        return time.monotonic() - self._started

    async def _send_arrivals(self, clients: dict[str, Pick]) -> None:
        order = list(clients)
        async with open_session(timeout_seconds=REQUEST_TIMEOUT_SECONDS) as session, asyncio.TaskGroup() as tasks:
            for arrival in self._arrivals:
                await asyncio.sleep(arrival.at_seconds - self._elapsed_seconds())
                self._order.shuffle(order)  # the last client's server waits for the CPU
                for client in order:
                    tasks.create_task(self._send(session, client, clients[client], arrival))

    async def _send(self, session: ClientSession, client: str, pick: Pick, arrival: Arrival) -> None:
        with pick(arrival.draw) as url:
            server = self._fleets[client].index(url)
            mean_seconds = self._scene.service_seconds(server, arrival.at_seconds)
            request = Request(f"/embed?mean_seconds={mean_seconds}", {"inputs": [arrival.text]})
            result = await send_request(session, url, request)
        self._runs[client].responses.append(
            Response(arrival.at_seconds, server, result.latency_seconds, result.failure)
        )

    async def _poll(self) -> None:
        while self._elapsed_seconds() < self._arrivals[-1].at_seconds:
            await asyncio.to_thread(self._refresh_readings)
            await asyncio.sleep(POLL_SECONDS)

    def _refresh_readings(self) -> None:
        weights: dict[str, float] = {}
        for client, urls in self._fleets.items():
            ranking = self._plane.read_ranking(client)
            if ranking is None or time.time() - ranking.published_at > MAX_RANKING_AGE_SECONDS:
                raise LabError(f"the controller stopped publishing the ranking of {client}")
            self._runs[client].record_ranking(ranking, urls, self._elapsed_seconds())
            weights |= {row.endpoint: row.weight for row in ranking.endpoints}
        self._readings.weights = weights
        self._readings.mean_latencies = self._plane.read_mean_latencies()
