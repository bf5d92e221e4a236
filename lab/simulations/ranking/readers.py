"""Clients that choose a server from the weights, as `docs/redis.md` describes."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from itertools import accumulate
from random import Random

from lab.simulations.ranking.servers import Server


class Reader:
    """One client that sends all requests. `method` is as in `RankingScene.reader`."""

    def __init__(self, method: str, servers: Sequence[Server], seed: int) -> None:
        self._method = method
        self._servers = servers
        self._rng = Random(f"draws {seed}")
        self._turn = 0
        self._listed: list[int] = []
        self._relative_weights: list[float] = []
        self._cumulative_surplus: list[float] = []

    def follow(self, weights: Mapping[int, float]) -> None:
        """Use these weights, by the number of each listed server."""
        self._listed = sorted(weights)
        mean = sum(weights.values()) / len(self._servers)
        self._relative_weights = [weights.get(number, 0.0) / mean for number in range(len(self._servers))]
        self._cumulative_surplus = list(accumulate(max(weight - 1.0, 0.0) for weight in self._relative_weights))

    def choose(self, now: float) -> int:
        """Return the number of the server for the next request."""
        if self._method == "round-robin":
            self._turn += 1
            return self._listed[self._turn % len(self._listed)]
        first = self._draw()
        if self._method == "one-draw":
            return first
        second = self._draw()
        return first if self._cost(first, now) <= self._cost(second, now) else second

    def _cost(self, number: int, now: float) -> float:
        server = self._servers[number]
        server.advance(now)
        return (server.in_flight + 1) / self._relative_weights[number]

    def _draw(self) -> int:
        """Draw by weight. The draw differs as rarely as possible from that with equal weights, which reduces noise."""
        position = self._rng.random() * len(self._servers)
        surplus_position = self._rng.random() * self._cumulative_surplus[-1]
        number = int(position)
        if position - number < self._relative_weights[number]:
            return number
        return bisect_left(self._cumulative_surplus, surplus_position)
