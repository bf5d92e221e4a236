"""Play a seed's requests against a URL, with the generator and client of `trimtab compare`."""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from random import Random

from trimtab_gateway.commands.compare.player import Request, open_session, play_chats, send_request
from trimtab_gateway.commands.compare.responses import Result
from trimtab_gateway.commands.compare.workloads import ChatWorkload, generate_turns, write_text

QUERY_BYTES = 80
PASSAGE_BYTES = 600
MAX_PASSAGES = 12
QUERIES_PER_DOCUMENT = 4


@dataclass(frozen=True)
class Chats:
    """A closed loop of streamed chat completions."""

    shape: ChatWorkload
    concurrency: int

    async def play(self, url: str, seed: int) -> list[Result]:
        """Play the seed's turns. Every router gets the same text, so the servers' caches must be empty.

        Equal sizes would not be equal work: each request recomputes the tokens after a prefix's last full cache block.
        """
        turns = generate_turns(self.shape, shape_seed=seed, text_seed=f"{self.shape.name} {seed}")
        async with open_session() as session:
            return await play_chats(partial(send_request, session, url), turns, concurrency=self.concurrency)


@dataclass(frozen=True)
class Embeddings:
    """Queries and documents that arrive at random times, whatever the latency."""

    utilization: float
    seconds: float

    async def play(self, url: str, seed: int, capacity_rps: float) -> list[Result]:
        random = Random(seed)
        mix = build_embedding_mix(random)
        count = round(self.utilization * capacity_rps * self.seconds)
        random.shuffle(mix)
        requests = islice(cycle(mix), count)  # independent draws would overload the servers in some short runs
        return await play_arrivals(url, [(random.uniform(0, self.seconds), request) for request in requests])


def build_embedding_mix(random: Random) -> list[Request]:
    """Return a document of each length, and the queries that go with that many documents."""
    queries = [[QUERY_BYTES]] * (QUERIES_PER_DOCUMENT * MAX_PASSAGES)
    documents = [[PASSAGE_BYTES] * passages for passages in range(1, MAX_PASSAGES + 1)]
    return [
        Request("/embed", {"inputs": [write_text(random, size) for size in sizes]}) for sizes in queries + documents
    ]


async def play_arrivals(url: str, arrivals: Sequence[tuple[float, Request]]) -> list[Result]:
    """Send each request after its delay in seconds."""
    async with open_session() as session:

        async def send_after(delay_seconds: float, request: Request) -> Result:
            await asyncio.sleep(delay_seconds)
            return await send_request(session, url, request)

        return await asyncio.gather(*(send_after(*arrival) for arrival in arrivals))
