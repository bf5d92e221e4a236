"""When to read a server's load. This module is pure.

A reading costs vLLM 7 ms in the process that streams its tokens, so all gateways together should read a busy server
about twice a second. Each reads in proportion to its share of the server's requests, which needs no coordination.
"""

from math import inf

from trimtab_gateway.engines.state import VALID_SECONDS, EngineState
from trimtab_gateway.pool.members import Members
from trimtab_gateway.pool.server import Server

TICK_SECONDS = 0.1
"""How often to call `is_due`. A longer tick takes less CPU time, and bunches the readings."""
BUSY_SECONDS = 0.5
"""The interval for a gateway that has sent all of a server's requests."""
SHARED_SECONDS = 2.0
"""The interval for one that has sent few or none of them. With more, it would notice a full KV cache too late."""
LIGHT_REQUESTS = 4
LIGHT_KV_USAGE = 0.35
"""Up to this load, a server without a queue is read as rarely. Higher would delay the readings that pace a burst."""
IDLE_SECONDS = VALID_SECONDS / 2
"""The interval for an idle server, which direct traffic may make busy. It is within a reading's validity."""
ACTIVE_SECONDS = 10.0
"""Polling ends this long after a service's last request, so that its servers can sleep."""
SLEEP_CHECK_SECONDS = 15.0
"""The interval for an unused server that can be put to sleep, which a request would hang on. Less fills its log."""


def sleep_check_at(server: Server, last_read_at: float) -> float:
    """Return when to read a server even without requests. One that has slept before is likely to do so again."""
    if server.has_slept or last_read_at == -inf:
        return last_read_at + BUSY_SECONDS
    return last_read_at + SLEEP_CHECK_SECONDS if server.reports_sleep else inf


def is_in_use(members: Members, last_request_at: float, now: float) -> bool:
    """Return whether a service has had requests recently. If not, only `sleep_check_at` applies."""
    if now - last_request_at < ACTIVE_SECONDS:
        return True
    return any(engine.state.models_in_flight or engine.state.tasks.count for engine in members.all_engines)


def is_due(server: Server, last_read_at: float, now: float) -> bool:
    """Return whether to read a server of a service that is in use. `last_read_at` is -inf before its first reading."""
    age_seconds = now - last_read_at + TICK_SECONDS / 2  # rounds to the nearest tick
    if server.pool.has_waiting_submissions and server.profile.reader.counts_all_work:
        return age_seconds >= TICK_SECONDS  # a slot idles until a reading shows the end of its task
    return age_seconds >= BUSY_SECONDS and age_seconds >= _interval_seconds(server, last_read_at)


def _interval_seconds(server: Server, last_read_at: float) -> float:
    """Return the time between this gateway's readings at a server's present load."""
    states = [engine.state for engine in server.engines]
    if any(state.tasks.count for state in states):
        return BUSY_SECONDS * server.pool.state.client_count
    requests = sum(state.requests for state in states)
    # Short requests fall between ticks, and direct traffic counts only once a second reading has confirmed it.
    was_busy = any(state.progressed_at > last_read_at or state.reading.running for state in states)
    if not (requests or was_busy):
        return IDLE_SECONDS
    longest_seconds = min(max(SHARED_SECONDS, BUSY_SECONDS * server.pool.state.client_count), IDLE_SECONDS)
    own_requests = sum(engine.stats.in_flight for engine in server.engines)
    if not own_requests or all(map(_is_lightly_loaded, states)):
        return longest_seconds
    return min(BUSY_SECONDS * requests / own_requests, longest_seconds)


def _is_lightly_loaded(state: EngineState) -> bool:
    """Return whether an engine has so much spare capacity that a reading would only confirm the gateways' own count."""
    reading = state.reading
    has_free_cache = reading.kv_usage is not None and reading.kv_usage <= LIGHT_KV_USAGE
    return has_free_cache and not reading.waiting and state.requests <= LIGHT_REQUESTS
