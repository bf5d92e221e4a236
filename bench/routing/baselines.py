"""The load balancing algorithms that Trimtab is compared with. Each sees only what its original would see."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from heapq import heapify, heapreplace
from math import exp
from random import Random
from typing import Any

from bench.routing.event_loop import EventLoop
from bench.routing.scrape import Scraper
from bench.routing.servers import Job, Server


class Balancer:
    """A load balancing algorithm, with the state of all its clients."""

    name = ""
    probes = False

    def __init__(self, loop: EventLoop, servers: Sequence[Server], clients: int, scraper: Scraper, rng: Random) -> None:
        self.loop = loop
        self.servers = servers
        self.clients = clients
        self.scraper = scraper
        self.rng = rng
        self.active: list[int] = []
        self.on_membership_change()

    def on_membership_change(self) -> None:
        """Refresh the list of active servers after one was added or removed."""
        self.active = [s.index for s in self.servers if s.active]

    def choose(self, job: Job) -> int:
        """Return the index of the server that receives this job."""
        raise NotImplementedError

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:
        """Record the outcome and latency of a job."""

    def tick(self) -> None:
        """Do periodic work, once per control interval."""


class RoundRobin(Balancer):
    """Round robin, from a random start for each client."""

    name = "round robin"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._next = [self.rng.randrange(1000) for _ in range(self.clients)]

    def choose(self, job: Job) -> int:
        self._next[job.client] += 1
        return self.active[self._next[job.client] % len(self.active)]


class LeastMeanLatency(Balancer):
    """The lowest mean of the last 100 latencies, shared by all clients. No data counts as 0; ties go to the first."""

    name = "least mean latency"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._last: list[deque[float]] = [deque(maxlen=100) for _ in self.servers]
        self._mean = [0.0] * len(self.servers)

    def choose(self, job: Job) -> int:  # noqa: ARG002 - shared interface
        return min(self.active, key=self._mean.__getitem__)

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:  # noqa: ARG002 - shared interface
        last = self._last[job.server]
        last.append(seconds)
        self._mean[job.server] = sum(last) / len(last)


class WeightedRoundRobin(Balancer):
    """Earliest-deadline-first scheduling from a random start, by weights computed from scrapes at each tick."""

    def __init__(self, *args: Any) -> None:
        self._schedules: list[list[tuple[float, int]]] = []
        self._weights: dict[int, float] = {}
        super().__init__(*args)

    def on_membership_change(self) -> None:
        super().on_membership_change()
        self._install()

    def tick(self) -> None:
        self._install()

    def compute_weights(self) -> dict[int, float]:
        """Return the weights by server index. Servers without data are omitted, and receive the mean weight."""
        raise NotImplementedError

    def _install(self) -> None:
        """Recompute the weights, and restart every client's schedule."""
        known = {i: w for i, w in self.compute_weights().items() if w > 0.0}
        mean = sum(known.values()) / len(known) if known else 1.0
        self._weights = {i: known.get(i, mean) for i in self.active}
        self._schedules = []
        for _ in range(self.clients):
            schedule = [(self.rng.random() / w, i) for i, w in self._weights.items()]
            heapify(schedule)
            self._schedules.append(schedule)

    def choose(self, job: Job) -> int:
        schedule = self._schedules[job.client]
        deadline, index = schedule[0]
        heapreplace(schedule, (deadline + 1.0 / self._weights[index], index))
        return index


class InverseLatency(WeightedRoundRobin):
    """Weights inversely proportional to the scraped mean latency."""

    name = "1 / latency"

    def compute_weights(self) -> dict[int, float]:
        rows = {i: self.scraper.query(i) for i in self.active}
        return {i: 1.0 / row.latency for i, row in rows.items() if row and row.latency}


class A58(WeightedRoundRobin):
    """gRPC's weighted round robin: qps / (utilisation + errors/qps). Plain round robin with fewer than two reports."""

    name = "A58"

    def compute_weights(self) -> dict[int, float]:
        weights = {}
        for i in self.active:
            row = self.scraper.query(i)
            if row and row.rate and row.utilisation:
                weights[i] = row.rate / (row.utilisation + (row.errors or 0.0))
        return weights if len(weights) > 1 else {}


class RandomA58(A58):
    """A random draw by the A58 weights."""

    name = "A58, random"

    def choose(self, job: Job) -> int:  # noqa: ARG002 - shared interface
        return weighted_draw(self._weights, self.rng)


class UniformRandom(Balancer):
    """A uniform random draw."""

    name = "uniform random"

    def choose(self, job: Job) -> int:  # noqa: ARG002 - shared interface
        return self.rng.choice(self.active)


class LeastRequest(Balancer):
    """Envoy's least request: the less loaded of two random servers, by the client's own in-flight counts."""

    name = "least request P2C"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._in_flight = [[0] * len(self.servers) for _ in range(self.clients)]

    def choose(self, job: Job) -> int:
        in_flight = self._in_flight[job.client]
        a, b = self.rng.sample(self.active, 2) if len(self.active) > 1 else (self.active * 2)
        chosen = a if in_flight[a] <= in_flight[b] else b
        in_flight[chosen] += 1
        return chosen

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:  # noqa: ARG002 - shared interface
        self._in_flight[job.client][job.server] -= 1


class PeakEwma(Balancer):
    """Finagle's peak EWMA: the cheaper of two servers by the client's own latency x (in flight + 1); decays in 10 s."""

    name = "peak EWMA P2C"
    TAU = 10.0

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        count = len(self.servers)
        self._in_flight = [[0] * count for _ in range(self.clients)]
        self._cost = [[0.0] * count for _ in range(self.clients)]
        self._at = [[0.0] * count for _ in range(self.clients)]

    def _load(self, client: int, i: int) -> float:
        in_flight, cost = self._in_flight[client][i], self._cost[client][i]
        cost *= exp((self._at[client][i] - self.loop.now) / self.TAU)
        if cost <= 0.0 and in_flight:
            return 1e9 + in_flight
        return cost * (in_flight + 1)

    def choose(self, job: Job) -> int:
        a, b = self.rng.sample(self.active, 2) if len(self.active) > 1 else (self.active * 2)
        chosen = a if self._load(job.client, a) <= self._load(job.client, b) else b
        self._in_flight[job.client][chosen] += 1
        return chosen

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:
        client, i, now = job.client, job.server, self.loop.now
        self._in_flight[client][i] -= 1
        # A failure counts as very slow, which approximates Finagle's failure accrual.
        seconds = seconds if ok else max(seconds, 60.0)
        decay = exp((self._at[client][i] - now) / self.TAU)
        cost = self._cost[client][i]
        self._cost[client][i] = seconds if seconds > cost else cost * decay + seconds * (1.0 - decay)
        self._at[client][i] = now


class Prequal(Balancer):
    """Google's Prequal: a pool of 16 probes per client, 3 per request, hot above the 0.84 quantile of in-flight counts.

    The model favours it: probes are free and instant, and are sent before the choice instead of after it.
    """

    name = "Prequal (free probes)"
    probes = True
    POOL = 16
    PROBES = 3
    QUANTILE = 0.84
    LIFE_SECONDS = 1.0

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        # Entries: [at, server, requests in flight, latency, uses left]
        self._pools: list[list[list[float]]] = [[] for _ in range(self.clients)]
        self._seen: list[deque[float]] = [deque(maxlen=64) for _ in range(self.clients)]
        self._oldest_next = [True] * self.clients
        self._failed = [[0.0] * len(self.servers) for _ in range(self.clients)]

    def choose(self, job: Job) -> int:
        now, client = self.loop.now, job.client
        pool, seen = self._pools[client], self._seen[client]
        pool[:] = [e for e in pool if now - e[0] <= self.LIFE_SECONDS and e[4] > 0 and self.servers[int(e[1])].active]
        count = len(self.active)
        reuse = max(1.0, 2.0 / max(0.1, (1.0 - self.POOL / max(count, self.POOL + 1)) * self.PROBES - 1.0))
        for i in self.rng.sample(self.active, min(self.PROBES, count)):
            server = self.servers[i]
            pool.append([now, i, server.in_flight, self._latency(server, client), reuse])
            seen.append(server.in_flight)
        del pool[: max(0, len(pool) - self.POOL)]
        hot = sorted(seen)[min(len(seen) - 1, int(self.QUANTILE * len(seen)))]
        cold = [e for e in pool if e[2] <= hot]
        best = min(cold, key=lambda e: (e[3], self.rng.random())) if cold else min(pool, key=lambda e: e[2])
        best[2] += 1
        best[4] -= 1
        self._remove(pool, hot, client)
        return int(best[1])

    def _remove(self, pool: list[list[float]], hot: float, client: int) -> None:
        """Drop one probe, alternating between the oldest and the worst, unless only a few are left."""
        if len(pool) <= self.PROBES:
            return
        if self._oldest_next[client]:
            del pool[0]
        else:
            hots = [e for e in pool if e[2] > hot]
            pool.remove(max(hots, key=lambda e: e[2]) if hots else max(pool, key=lambda e: e[3]))
        self._oldest_next[client] = not self._oldest_next[client]

    def _latency(self, server: Server, client: int) -> float:
        # Error aversion: a failure that this client saw in the last 30 s makes the server look very slow.
        if self.loop.now - self._failed[client][server.index] < 30.0 and self._failed[client][server.index]:
            return 1e9
        return server.latency_at_load() or 0.0

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:  # noqa: ARG002 - shared interface
        if not ok:
            self._failed[job.client][job.server] = self.loop.now


class ShortestDelay(Balancer):
    """An oracle that picks the lowest expected delay, from every server's true speed and current queue."""

    name = "oracle (shortest delay)"
    probes = True

    def choose(self, job: Job) -> int:  # noqa: ARG002 - shared interface
        servers, draw = self.servers, self.rng.random
        return min(self.active, key=lambda i: (servers[i].expected_seconds(), draw()))


class ShortestQueue(Balancer):
    """An oracle that picks the server with the fewest requests in flight at this instant."""

    name = "oracle (shortest queue)"
    probes = True

    def choose(self, job: Job) -> int:  # noqa: ARG002 - shared interface
        servers, draw = self.servers, self.rng.random
        return min(self.active, key=lambda i: (servers[i].in_flight, draw()))


def weighted_draw(weights: Mapping[int, float], rng: Random) -> int:
    """Draw a server index with a probability proportional to its weight."""
    return rng.choices(list(weights), list(weights.values()))[0]
