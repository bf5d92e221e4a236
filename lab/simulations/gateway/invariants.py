"""What must hold behind any load balancer, as seen from the servers and clients."""

import asyncio
from collections import Counter
from collections.abc import Iterator, Sequence

from lab.models.servers.plain import Server, State
from lab.simulations.gateway.scenes import Scene

GRACE_SECONDS = 30
"""Time for a load balancer to notice that a fault has ended."""
RETURN_SECONDS = 60
"""A server that returns from a departure must be in use after this long. The limits below are not added to it."""
MIN_USEFUL_SPEED = 0.55
"""It can be right to leave a slower server idle."""
MAX_HELD_REQUESTS = 5
"""How long requests may wait beside an idle server, in the longest requests, and at least in seconds."""
MAX_EXCLUDED_REQUESTS = 10
"""How long a server may idle while others are full, in the same unit."""
MAX_PASSED_OVER = 20
"""Fewer requests may miss an idle server by chance."""


class Invariants:
    """Watches one run."""

    def __init__(self, scene: Scene, servers: Sequence[Server]) -> None:
        self._now = asyncio.get_running_loop().time
        self._scene = scene
        self._servers = servers
        self._unit_seconds = max(scene.longest_seconds, 1)
        self._grace_seconds = 0 if scene.has_departures else GRACE_SECONDS
        self._violations: dict[str, str] = {}
        self._passed_over: Counter[Server] = Counter()
        self._held = 0
        self._held_since = 0.0
        if scene.kind not in ("parallel", "swap"):  # there, a busy server can be the best choice
            for server in servers:
                server.on_request = self._check_choice

    def violations(self) -> dict[str, str]:
        """Describe each invariant that has been violated."""
        peak = max(server.peak_open for server in self._servers)
        if peak > (self._scene.stated_slots or peak):
            return self._violations | {"slots": f"{peak} open requests on one server"}
        return dict(self._violations)

    def count_held(self, change: int) -> None:
        """Count a request that begins or ends its wait in the load balancer."""
        limit = MAX_HELD_REQUESTS * self._unit_seconds
        if not self._held:
            self._held_since = self._now()
        elif self._now() - self._held_since > limit and self._has_unused_server(limit):
            self._violations.setdefault("idle", f"requests waited for over {limit:.0f} s beside an idle server")
        self._held += change

    def _check_choice(self, chosen: Server) -> None:
        self._passed_over[chosen] = 0
        is_full = len(chosen.running) >= chosen.slots
        for server, seconds in self._idle_servers():
            is_forgotten = self._scene.has_departures and server.used_at < server.changed_at
            if not (is_full or (is_forgotten and chosen.running)):
                continue
            self._passed_over[server] += seconds > 0
            is_long = seconds > MAX_EXCLUDED_REQUESTS * self._unit_seconds and not self._is_excused(server)
            if self._passed_over[server] >= MAX_PASSED_OVER and is_long:
                others = "busy" if is_forgotten else "full"
                text = f"{MAX_PASSED_OVER} requests went to {others} servers while one idled for {seconds:.0f} s"
                self._violations.setdefault("excluded", text)

    def _has_unused_server(self, limit_seconds: float) -> bool:
        return any(seconds > limit_seconds and not self._is_excused(each) for each, seconds in self._idle_servers())

    def _is_excused(self, server: Server) -> bool:
        """Return whether a server has returned so recently that it need not be in use yet."""
        return self._scene.has_departures and self._now() - server.changed_at <= RETURN_SECONDS

    def _idle_servers(self) -> Iterator[tuple[Server, float]]:
        """Yield each idle server that is worth using, with the time for which it has been so."""
        for server in self._servers:
            if (
                not (server.running or server.waiting)
                and server.state is State.HEALTHY
                and server.speed > MIN_USEFUL_SPEED
            ):
                yield server, self._now() - max(server.used_at, server.changed_at + self._grace_seconds)
