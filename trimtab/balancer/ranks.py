"""The load of one data-parallel rank of a server. Only the gateway routes by rank."""

from collections.abc import Mapping, Sequence
from typing import Any

from trimtab.balancer.health import Endpoint


class Rank(Endpoint):
    """One rank's requests and work in flight. All other statistics, such as weight and failures, are its server's.

    A request also counts on the server, so that clients and controllers that know no ranks see the same load as before.
    """

    __slots__ = ("server",)

    def __init__(self, server: Endpoint, number: int) -> None:  # the slots that stay unset are read from the server
        self.server = server
        self.name = rank_name(server.name, number)
        self.in_flight = self.work = 0
        self.shared = self.shared_work = 0.0
        self.prefixes_in_flight = {}

    def __getattr__(self, name: str) -> Any:
        return getattr(self.server, name)

    def fleet_failures(self, now: float) -> float:
        """Return the server's failure score of all clients together."""
        return self.server.fleet_failures(now)

    def fleet_requests(self) -> float:
        """Return all clients' requests in flight on this rank."""
        return self.in_flight + self.shared - self.server.failed


def rank_name(endpoint: str, number: int) -> str:
    """Return the name under which clients share a rank's load and prefixes."""
    return f"{endpoint}#{number}"


def set_peer_load(ranks: Sequence[Rank], counts: Mapping[str, float], work: Mapping[str, float]) -> None:
    """Store the other clients' load on all ranks of one server. What they report for no rank is spread evenly."""
    server = ranks[0].server
    other_requests = server.shared - server.failed - sum(counts.get(rank.name, 0.0) for rank in ranks)
    other_work = server.shared_work - sum(work.get(rank.name, 0.0) for rank in ranks)
    for rank in ranks:
        rank.shared = counts.get(rank.name, 0.0) + max(other_requests, 0.0) / len(ranks) + server.failed
        rank.shared_work = work.get(rank.name, 0.0) + max(other_work, 0.0) / len(ranks)
