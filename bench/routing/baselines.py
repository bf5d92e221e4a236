"""How others choose. Each is as good as we know how to make it; a chooser sees only what its original would see."""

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
    """Picks a server for each request and hears how it went. `tick` comes at the daemon's interval."""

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
        """Servers came or went."""
        self.active = [s.index for s in self.servers if s.active]

    def choose(self, job: Job) -> int:
        raise NotImplementedError

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:
        """A request is over."""

    def tick(self) -> None:
        """The control loop's turn."""


class RoundRobin(Balancer):
    name = "round robin"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._next = [self.rng.randrange(1000) for _ in range(self.clients)]

    def choose(self, job: Job) -> int:
        self._next[job.client] += 1
        return self.active[self._next[job.client] % len(self.active)]


class LeastMeanLatency(Balancer):
    """The article's: least mean of the last 100 response times, kept in one place; no data is 0; ties go to the first."""

    name = "least mean latency"

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._last: list[deque[float]] = [deque(maxlen=100) for _ in self.servers]
        self._mean = [0.0] * len(self.servers)

    def choose(self, job: Job) -> int:  # noqa: ARG002 - every chooser's form
        return min(self.active, key=self._mean.__getitem__)

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:  # noqa: ARG002 - every chooser's form
        last = self._last[job.server]
        last.append(seconds)
        self._mean[job.server] = sum(last) / len(last)


class WeightedRoundRobin(Balancer):
    """Weights made from scraped data at each tick; clients follow them by earliest deadline, from a random start."""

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
        """By server; those without data are left out and get the mean."""
        raise NotImplementedError

    def _install(self) -> None:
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
    name = "1 / latency"

    def compute_weights(self) -> dict[int, float]:
        rows = {i: self.scraper.query(i) for i in self.active}
        return {i: 1.0 / row.latency for i, row in rows.items() if row and row.latency}


class A58(WeightedRoundRobin):
    """gRPC's weighted round robin: qps ÷ (utilisation + errors/qps); without two usable reports it is round robin."""

    name = "A58 weights"

    def compute_weights(self) -> dict[int, float]:
        weights = {}
        for i in self.active:
            row = self.scraper.query(i)
            if row and row.rate and row.utilisation:
                weights[i] = row.rate / (row.utilisation + (row.errors or 0.0))
        return weights if len(weights) > 1 else {}


class RandomA58(A58):
    """The same weights for a client that draws: each endpoint with a probability of its weight."""

    name = "A58 weights, drawn"

    def choose(self, job: Job) -> int:  # noqa: ARG002 - every chooser's form
        return weighted_draw(self._weights, self.rng)


class UniformRandom(Balancer):
    """Draws without weights."""

    name = "equal shares, drawn"

    def choose(self, job: Job) -> int:  # noqa: ARG002 - every chooser's form
        return self.rng.choice(self.active)


class LeastRequest(Balancer):
    """Envoy's: the less loaded of two, by what this client has in flight."""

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

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:  # noqa: ARG002 - every chooser's form
        self._in_flight[job.client][job.server] -= 1


class PeakEwma(Balancer):
    """Finagle's: the cheaper of two by peak-sensitive latency × (in flight + 1), this client's own; decay 10 s."""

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
        # A failure counts as very slow, as Finagle's failure accrual would see to.
        seconds = seconds if ok else max(seconds, 60.0)
        decay = exp((self._at[client][i] - now) / self.TAU)
        cost = self._cost[client][i]
        self._cost[client][i] = seconds if seconds > cost else cost * decay + seconds * (1.0 - decay)
        self._at[client][i] = now


class Prequal(Balancer):
    """Google's: a pool of 16 probes per client, 3 per request, hot above the 0.84 quantile of requests in flight.

    Favoured: probes cost nothing, answer at once, and are sent before the choice instead of after it.
    """

    name = "Prequal (free probes)"
    probes = True
    POOL, PROBES, QUANTILE, LIFE_SECONDS = 16, 3, 0.84, 1.0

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
        """One per request, the oldest and the worst in turn, but never the last few."""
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

    def on_finished(self, job: Job, ok: bool, seconds: float) -> None:  # noqa: ARG002 - every chooser's form
        if not ok:
            self._failed[job.client][job.server] = self.loop.now


class ShortestDelay(Balancer):
    """The oracle: all queues and true speeds at this very instant; the least expected delay. No real client can know this."""

    name = "oracle (shortest delay)"
    probes = True

    def choose(self, job: Job) -> int:  # noqa: ARG002 - every chooser's form
        servers, draw = self.servers, self.rng.random
        return min(self.active, key=lambda i: (servers[i].expected_seconds(), draw()))


class ShortestQueue(Balancer):
    """The other oracle: fewest requests inside, known at this very instant."""

    name = "oracle (shortest queue)"
    probes = True

    def choose(self, job: Job) -> int:  # noqa: ARG002 - every chooser's form
        servers, draw = self.servers, self.rng.random
        return min(self.active, key=lambda i: (servers[i].in_flight, draw()))


def weighted_draw(weights: Mapping[int, float], rng: Random) -> int:
    """One of them, with a probability of its weight."""
    return rng.choices(list(weights), list(weights.values()))[0]
