"""Finds the requests for which servers show no output. This module does no I/O."""

from collections.abc import Iterator, Sequence

from trimtab_gateway.engines.state import EngineState
from trimtab_gateway.pool.hang import Wait
from trimtab_gateway.pool.server import Server


def find_waits(servers: Sequence[Server]) -> Iterator[Wait]:
    """Yield each server's oldest such requests. One that is stalled beside working peers has its own report."""
    suspects = [server for server in servers if not server.health.breaker.is_hung] or servers
    for server in suspects:
        if server.stats.in_flight:
            yield from _find_waits_on(server)


def _find_waits_on(server: Server) -> Iterator[Wait]:
    """Yield the oldest request without a response, without a first token, and without further tokens."""
    progress = server.health.progress
    states = [engine.state for engine in server.engines]
    has_open_response = server.stats.in_flight > progress.open_count
    may_be_queued = has_open_response and not all(map(_counts_tokens, states))
    if (attempt := progress.oldest_open) is not None:
        yield Wait(attempt.route, attempt.sent_at, may_be_queued)
    for state in states:
        if (unstarted := state.oldest_unstarted) is not None:
            yield Wait(None, unstarted.sent_at, may_be_queued)
        # An engine without requests has finished, and only a slow client keeps the stream open.
        has_work = state.last_reading.running or state.last_reading.waiting
        if _counts_tokens(state) and has_work:
            yield Wait(None, state.oldest_sent_at)


def _counts_tokens(state: EngineState) -> bool:
    """Return whether an engine's metrics show the progress of its responses."""
    return state.last_reading.itl_count is not None
