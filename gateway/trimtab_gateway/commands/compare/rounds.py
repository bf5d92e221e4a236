"""Alternate rounds between the gateway and least-connections balancing."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from trimtab_gateway.commands.compare.player import Request, Send
from trimtab_gateway.commands.compare.responses import Result
from trimtab_gateway.commands.compare.verdict import Pair, Round, Row, judge
from trimtab_gateway.pool.poll_schedule import SHARED_SECONDS

MAX_PAUSE_SHARE = 0.01
"""The most of a run that one pause between the sides may take. More leaves a short run fewer rounds."""
TARGET_PAIRS = 16
"""For a source whose rounds can have any size. More show the spread better, but less of each is at full load."""

type Play = Callable[[Send], Awaitable[list[Result]]]


class Source(Protocol):
    """The requests of one row."""

    name: str
    weight: int
    """Its relative share of the time, so that all rows get about as many rounds."""

    def deal(self, suggested_requests: int) -> list[Play]:
        """Return two new rounds with equal work, or none if the requests have run out."""


class LeastConnections:
    """Sends each request to a server with the fewest in flight. Ties go by smooth round robin, as in nginx."""

    def __init__(self, servers: Sequence[Send]) -> None:
        self._servers = servers
        self._in_flight = [0] * len(servers)
        self._credits = [0] * len(servers)

    async def send(self, request: Request) -> Result:
        """Choose a server, and send it the request."""
        fewest = min(self._in_flight)
        tied = [index for index, count in enumerate(self._in_flight) if count == fewest]
        for index in tied:
            self._credits[index] += 1
        chosen = max(tied, key=self._credits.__getitem__)
        self._credits[chosen] -= len(tied)
        self._in_flight[chosen] += 1
        try:
            return await self._servers[chosen](request)
        finally:
            self._in_flight[chosen] -= 1


class Comparison:
    """Plays sources through both sides. If it is cancelled, it keeps the pairs of rounds that have ended.

    Args:
        on_round: called after each round with the source's name, the side's name and the round.
        checks: awaited after each round. An error ends the run, and discards that round's pair.
    """

    def __init__(
        self,
        sources: Sequence[Source],
        *,
        trimtab: Send,
        direct: Send,
        on_round: Callable[[str, str, Round], None],
        checks: Sequence[Callable[[], Awaitable[None]]] = (),
    ) -> None:
        self._sources = sources
        self._sides = [("direct", direct), ("trimtab", trimtab)]
        self._on_round = on_round
        self._checks = checks
        self._pairs: dict[str, list[Pair]] = {}

    async def run(self, warm_up: Source, duration_seconds: float) -> None:
        """Warm up both sides, and then give each source its share of the time, but at least one pair of rounds."""
        now = asyncio.get_running_loop().time
        deadline = now() + duration_seconds
        # Until its next reading of the servers, the gateway would still count the direct round's load.
        pause_seconds = min(SHARED_SECONDS, MAX_PAUSE_SHARE * duration_seconds)
        pair = await self._play_pair("warm-up", warm_up.deal(0), pause_seconds)
        for index, source in enumerate(self._sources):
            share_seconds = (deadline - now()) * source.weight / sum(each.weight for each in self._sources[index:])
            share_end = now() + share_seconds
            while plays := source.deal(_suggest_round_size(pair, share_seconds)):
                pair = await self._play_pair(source.name, plays, pause_seconds)
                self._pairs.setdefault(source.name, []).append(pair)
                if now() + _count_seconds(pair) / 2 >= share_end:  # another pair would end further from it
                    break

    @property
    def pairs(self) -> list[Pair]:
        """The pairs of rounds of all sources, without the warm-up."""
        return [pair for pairs in self._pairs.values() for pair in pairs]

    def judge(self) -> list[Row]:
        """Return a row for each source that has a pair of rounds."""
        return [judge(name, pairs, row_count=len(self._sources)) for name, pairs in self._pairs.items()]

    async def _play_pair(self, name: str, plays: list[Play], pause_seconds: float) -> Pair:
        now = asyncio.get_running_loop().time
        rounds: dict[str, Round] = {}
        for (side, send), play in zip(self._sides, plays, strict=True):
            if rounds:  # the previous pair has ended on the side that starts this one
                await asyncio.sleep(pause_seconds)
            started = now()
            rounds[side] = Round(await play(send), now() - started)
            self._on_round(name, side, rounds[side])
            await asyncio.gather(*(check() for check in self._checks))
        self._sides.reverse()  # so that a drift in speed, or what a round leaves in caches, favours neither side
        return Pair(**rounds)


def _count_seconds(pair: Pair) -> float:
    return sum(each.seconds for each in pair)


def _suggest_round_size(previous: Pair, share_seconds: float) -> int:
    """Return the requests in a round with which `TARGET_PAIRS` fill this time."""
    return round(len(previous.direct.results) * share_seconds / TARGET_PAIRS / _count_seconds(previous))
