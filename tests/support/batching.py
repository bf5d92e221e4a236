"""Simulated LLM servers under Poisson load, for tests that feed their counters to the controller."""

import random

from lab.models.servers.profile import ServerProfile
from lab.models.servers.server import Request, Server

ARRIVAL_INTERVAL_SECONDS = 0.1
PROFILE = ServerProfile(step_curve=((0, 0.02), (16, 0.04)), output_tokens=50.0, max_batch_size=1024)
"""A token takes 20 ms, and another 20 ms for every 16 requests in the batch."""


def make_server(speed: float = 1.0) -> Server:
    """Create a server that slows down as its batch grows. A speed of 0.5 is half as fast."""
    return Server(PROFILE, speed=speed)


def serve(
    servers: dict[str, Server], rate: float, shares: dict[str, float], seconds: float, rng: random.Random
) -> None:
    """Run the servers for `seconds` under `rate` requests/s, which are split among them by `shares`."""
    for _ in range(round(seconds / ARRIVAL_INTERVAL_SECONDS)):
        for name, server in servers.items():
            arrivals = draw_poisson(rate * shares[name] * ARRIVAL_INTERVAL_SECONDS, rng)
            for _ in range(arrivals):
                tokens = rng.expovariate(1 / PROFILE.output_tokens)
                server.submit(Request(server.at, 0.0, tokens, tokens))
            server.advance_to(server.at + ARRIVAL_INTERVAL_SECONDS)


def draw_poisson(mean: float, rng: random.Random) -> int:
    """Draw a count from the Poisson distribution with this mean."""
    count = 0
    elapsed = rng.expovariate(1.0)
    while elapsed < mean:
        count += 1
        elapsed += rng.expovariate(1.0)
    return count
