"""Keeps the gateway's real `EngineState` for a simulated server, as one gateway with streamed requests would."""

from collections.abc import Callable
from math import inf

from lab.models.servers.server import Request, Server
from trimtab.balancer.shared_state import BYTES_PER_TOKEN, EndpointStats
from trimtab_gateway.engines.reading import EngineReading
from trimtab_gateway.engines.state import EngineState, SentRequest


def prompt_bytes(request: Request) -> int:
    """Return the size of a request's prompt as text."""
    return round(BYTES_PER_TOKEN * request.input_tokens)


class ObservedServer:
    """A server, and what the gateway knows of it.

    Args:
        on_late: called for each request that misses the TTFT target only by its wait at the gateway.
    """

    def __init__(self, server: Server, on_late: Callable[[], None]) -> None:
        self._stats = EndpointStats("")
        self._sent: dict[int, SentRequest] = {}  # by identity, because requests are not hashable
        self._arrived_at: dict[int, float] = {}
        self._on_late = on_late
        self.server = server
        self.state = EngineState(self._stats)
        if server.profile.kv_cache_tokens < inf:
            self.state.cache_tokens = round(server.profile.kv_cache_tokens)
        server.on_first_token = self._record_first_token
        server.on_finish = self._record_end

    def submit(self, request: Request, arrived_at: float) -> None:
        """Send a request that reached the gateway at `arrived_at`."""
        if not self.server.submit(request):
            return
        size_bytes = prompt_bytes(request)
        sent = SentRequest("", request.at, size_bytes, size_bytes, self.state.batches_ahead)
        self._sent[id(request)] = sent
        self._arrived_at[id(request)] = arrived_at
        self._stats.in_flight += 1
        self._stats.work += size_bytes
        self.state.record_sent(sent, shows_start=True)

    def read(self, now: float) -> None:
        """Correct the state by the server's metrics."""
        server = self.server
        server.advance_to(now)
        reading = EngineReading(
            running=server.in_flight - len(server.queue),
            waiting=len(server.queue),
            kv_usage=server.kv_cache_used / server.profile.kv_cache_tokens if server.in_flight else 0.0,
            itl_count=server.generated_tokens,
            itl_seconds=server.itl_seconds_sum,
        )
        self.state.record_reading(reading, now)

    def _record_first_token(self, request: Request) -> None:
        now = request.first_token_at
        self.state.record_first_token(self._sent[id(request)], now)
        if now - request.at <= self.server.profile.ttft_slo_seconds < now - self._arrived_at[id(request)]:
            self._on_late()

    def _record_end(self, request: Request) -> None:
        sent = self._sent.pop(id(request))
        del self._arrived_at[id(request)]
        self._stats.in_flight -= 1
        self._stats.work -= sent.uncached_bytes
        self.state.record_end(sent, request.finished_at, succeeded=True)
