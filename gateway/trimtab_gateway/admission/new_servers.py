"""Withholds a new server's slots until the proxies know its address. This module does no I/O.

Envoy sends a request for an unknown address to any other server, whose slots may all be taken.
"""

from math import inf

from trimtab_gateway.admission.cold_start import ACK_TIMEOUT_SECONDS
from trimtab_gateway.grpc.stream import WatchRegistry
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine


class NewServers:
    """The engines that have begun to serve since the proxies last acknowledged the list of servers."""

    def __init__(self, pool: Pool, watches: WatchRegistry | None) -> None:
        self._pool = pool
        self._watches = watches
        self._addresses: dict[Engine, str] = {}
        self._withheld: set[Engine] = set()

    def update(self, now: float) -> None:
        """Withhold the engines that have joined, recovered or moved. Call this whenever the servers change."""
        earlier = self._addresses
        self._addresses = {engine: engine.address for engine in self._pool.health.serving_engines()}
        for engine in self._withheld - self._addresses.keys():
            self._release(engine)
        for engine, address in self._addresses.items():
            if self._watches and earlier.get(engine) != address:
                engine.state.capacity.withheld_until = now + ACK_TIMEOUT_SECONDS
                self._withheld.add(engine)

    def release_acknowledged(self) -> bool:
        """Release the engines if the proxies know them, and return whether any was released."""
        if not self._withheld or (self._watches and not self._watches.all_acknowledged()):
            return False
        for engine in list(self._withheld):
            self._release(engine)
        return True

    def _release(self, engine: Engine) -> None:
        engine.state.capacity.withheld_until = -inf
        self._withheld.remove(engine)
