"""Reads the load of a service's servers when `poll_schedule` says so, and corrects their engines' states.

A failed reading says nothing about a server's health. The last good one expires, which leaves the gateways' own counts.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from math import ceil, inf

from trimtab._clock import Clock
from trimtab._outage_log import OutageLog
from trimtab_gateway.engines.reading import EngineReading, Reading, combine
from trimtab_gateway.engines.state import VALID_SECONDS
from trimtab_gateway.pool.client import ClientError, NoAnswer, Page, TooLarge
from trimtab_gateway.pool.model_client import ModelClient
from trimtab_gateway.pool.poll_schedule import BUSY_SECONDS, TICK_SECONDS, is_due, is_in_use, sleep_check_at
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.profiles.profile import Profile
from trimtab_gateway.runtime.tasks import is_cancelled, wait_for_event

FIRST_BACKOFF_SECONDS = 1.0
"""The pause after a failed reading. It doubles with each further one."""
MAX_BACKOFF_SECONDS = 30.0
"""With a longer pause, repaired metrics would be noticed later."""
MIN_READINGS_PER_TICK = 8
"""A larger fleet's readings are spread over the ticks, because parsing them all at once would delay requests."""

log = logging.getLogger("gateway")


class Fault(Enum):
    """The reasons why a server's load is unknown. Each value is the next step."""

    UNANSWERED = "check that the server's HTTP process is reachable and has enough CPU"
    MISSING = (
        "enable the page (SGLang, LMDeploy: --enable-metrics; vLLM: no --disable-log-stats;"
        " TensorRT-LLM: return_perf_metrics and enable_iter_perf_stats), or pass --models-key-file"
    )
    OVERSIZED = "reduce the labels or histogram buckets of the server's metrics"
    FROZEN = "check that the engine is not hung, and that no proxy caches the page"
    RESET = "unless the server has restarted, check that its address does not hide several servers"
    RANKS = "check the policy's routing.dataParallelSize"


@dataclass(slots=True, eq=False)
class _Target:
    """The polling of one server, for as long as its address and profile stay the same.

    Attributes:
        read_at: when the last reading began.
        paused_until: the end of the backoff; infinity during a reading.
        itl_count: the last value of a counter that only a reset lowers.
        frozen_since: when the metrics began to look frozen. After an idle period they do so until a step ends.
        problem: what was wrong with the last reading, with the next step.
    """

    server: Server
    upstream: Upstream
    profile: Profile
    client: Page
    read_at: float = -inf
    paused_until: float = -inf
    backoff_seconds: float = 0.0
    itl_count: float | None = None
    frozen_since: float = inf
    problem: str = ""


class Poller:
    """Polls one pool's servers.

    Args:
        model_client: knows each server's API key.
        page_client: returns a client for a server and a path.
    """

    def __init__(
        self, pool: Pool, model_client: ModelClient, page_client: Callable[[Upstream, str], Page], clock: Clock
    ) -> None:
        self._pool = pool
        self._model_client = model_client
        self._page_client = page_client
        self._clock = clock
        self._targets: dict[Server, _Target] = {}
        self._have_servers_changed = True
        self._last_request_at = -inf
        self._outage_log = OutageLog(log)
        self._wake = asyncio.Event()

    def on_request(self) -> None:
        """Note an inference request, which starts or prolongs the polling."""
        self._last_request_at = self._clock.monotonic()
        if self._targets:
            self._wake.set()

    def on_servers(self) -> None:
        """Note that the servers, their profiles or their availability may have changed."""
        self._have_servers_changed = True
        self._wake.set()

    def problem_of(self, server: Server) -> str:
        """Return why a server's last reading was unusable, with the next step; empty if it was not."""
        target = self._targets.get(server)
        return "" if target is None else target.problem

    async def run(self) -> None:
        """Start the readings that are due on each tick, until cancelled. An unused service has no ticks."""
        try:
            async with asyncio.TaskGroup() as tasks:
                while not is_cancelled():
                    if self._tick(tasks):
                        await asyncio.sleep(TICK_SECONDS)
                    else:
                        self._close_connections()
                        await wait_for_event(self._wake, self._seconds_until_sleep_check())
        finally:
            self._close_connections()

    def _seconds_until_sleep_check(self) -> float | None:
        """Return the time until a server of an unused service is due; None if none can sleep."""
        up = (target for target in self._targets.values() if target.server.tier is not Tier.DOWN)
        due_at = min((max(sleep_check_at(t.server, t.read_at), t.paused_until) for t in up), default=inf)
        return None if due_at == inf else max(due_at - self._clock.monotonic(), TICK_SECONDS)

    def _tick(self, tasks: asyncio.TaskGroup) -> bool:
        """Start the readings that have been due for longest, and return whether another tick is needed."""
        if self._have_servers_changed:
            self._update_targets()
        if not self._targets:
            return False
        now = self._clock.monotonic()
        is_used = is_in_use(self._pool.members, self._last_request_at, now)
        ready = (t for t in self._targets.values() if now >= t.paused_until and t.server.tier is not Tier.DOWN)
        due = [
            t
            for t in ready
            if now >= sleep_check_at(t.server, t.read_at) or (is_used and is_due(t.server, t.read_at, now))
        ]
        limit = max(ceil(len(self._targets) * TICK_SECONDS / BUSY_SECONDS), MIN_READINGS_PER_TICK)
        for target in sorted(due, key=lambda target: target.read_at)[:limit]:
            target.read_at = now
            target.paused_until = inf
            tasks.create_task(self._poll(target))
        return is_used or any(target.paused_until == inf for target in self._targets.values())

    def _update_targets(self) -> None:
        """Keep one target for each server whose profile reports its load."""
        self._have_servers_changed = False
        with_tasks = () if self._pool.settings.llm else self._pool.members.draining.values()
        draining = [each for each in with_tasks if each.drain and not each.drain.is_drained]
        previous = self._targets
        self._targets = {}
        for server in (*self._pool.servers, *draining):
            profile = server.profile
            if profile.is_llm and not self._pool.settings.llm:
                continue
            target = previous.get(server)
            if target is not None and target.profile is profile and target.upstream == server.upstream:
                self._targets[server] = previous.pop(server)
            elif profile.poll_path:
                client = self._page_client(server.upstream, profile.poll_path)
                self._targets[server] = _Target(server, server.upstream, profile, client)
                _expect_readings(server, is_expected=profile.is_llm)
        for target in previous.values():
            if target.server not in self._targets:
                _expect_readings(target.server, is_expected=False)
            if target.paused_until < inf:  # otherwise `_poll` closes it
                target.client.close()

    def _close_connections(self) -> None:
        """Close all connections, while no reading is under way."""
        for target in self._targets.values():
            target.client.close()

    async def _poll(self, target: _Target) -> None:
        """Read one server, and back off if that fails."""
        page, failure = await self._fetch(target)
        if self._targets.get(target.server) is not target:
            target.client.close()
            return
        now = self._clock.monotonic()
        reading = target.profile.reader.parse(page)  # even an empty page gives the profile's defaults
        failure = failure or _find_fault(target, reading)
        if reading.engines:
            target.itl_count = combine(reading.engines).itl_count
        if self._pool.settings.llm:
            target.server.record_reading(reading._replace(engines=()) if failure else reading, now)
        elif reading.engines and not failure:
            _record_tasks(target, combine(reading.engines))
        # An unreadable server counts as awake. A reading that began before a command may not show its effect.
        if target.read_at > target.server.commanded_at:
            self._pool.health.record_sleep(target.server, is_asleep=bool(reading.is_asleep))
        target.server.reports_sleep |= reading.is_asleep is not None
        is_frozen = not reading.is_asleep and any(engine.state.is_frozen for engine in target.server.engines)
        target.frozen_since = min(target.frozen_since, now) if is_frozen else inf
        if not failure and now - target.frozen_since > VALID_SECONDS:
            failure = Fault.FROZEN, "the values do not change, and contradict the requests in flight"
        if failure:
            self._report(target, *failure, now)
            target.backoff_seconds = min(2 * target.backoff_seconds or FIRST_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        else:
            target.problem = ""
            target.backoff_seconds = 0.0
            if self._outage_log.is_open and not any(other.problem for other in self._targets.values()):
                self._outage_log.succeeded("%s: the load of all servers can be read again", self._pool.policy, now=now)
        is_unanswered = failure is not None and failure[0] is Fault.UNANSWERED
        may_report_queue = is_unanswered or any(engine.waiting is not None for engine in reading.engines)
        _expect_readings(target.server, is_expected=target.profile.is_llm and may_report_queue and not target.problem)
        target.paused_until = now if reading.is_asleep else now + target.backoff_seconds

    async def _fetch(self, target: _Target) -> tuple[bytes, tuple[Fault, str] | None]:
        """Return a server's page, or an empty one with the fault and its cause."""
        try:
            return await target.client.fetch(self._model_client.key_of(target.upstream)), None
        except NoAnswer as error:
            return b"", (Fault.UNANSWERED, str(error))
        except TooLarge as error:
            return b"", (Fault.OVERSIZED, str(error))
        except ClientError as error:
            return b"", (Fault.MISSING, str(error))

    def _report(self, target: _Target, fault: Fault, cause: str, now: float) -> None:
        """Note a server's problem, and log it as an outage of the whole service."""
        if fault in (Fault.UNANSWERED, Fault.MISSING) and not target.backoff_seconds:
            return  # a single one is normal in a burst, and while a server starts or stops
        remedy = fault.value if target.profile.is_llm else f"check `load` in the profile {target.profile.name}"
        target.problem = f"GET {target.profile.poll_path}: {cause}; {remedy}"
        message = "%s: cannot read the load of %s, so routing uses the gateway's own counts: %s"
        self._outage_log.failed(message, self._pool.policy, target.server.endpoint, target.problem, now=now)


def _expect_readings(server: Server, *, is_expected: bool) -> None:
    """Tell admission whether a burst should wait for a server's next reading, or cannot be paced at all."""
    for engine in server.engines:
        engine.state.expects_reading = is_expected


def _record_tasks(target: _Target, reading: EngineReading) -> None:
    """Count the work that a server reports beyond the requests in flight."""
    engine = target.server.engines[0]
    reported = (reading.running or 0.0) + (reading.waiting or 0.0)
    reader = target.profile.reader
    in_flight = 0 if reader.refuses_when_busy else engine.state.predictions.in_flight
    engine.state.capacity.reported = reader.slots or reading.slots
    engine.state.tasks.record_report(max(reported - in_flight, 0.0), target.read_at, is_full=reader.counts_all_work)


def _find_fault(target: _Target, reading: Reading) -> tuple[Fault, str] | None:
    """Return why a reading is unusable, or None if it can be used."""
    has_load = any(value is not None for engine in reading.engines for value in engine)
    if not has_load:
        return (Fault.MISSING, "the page reports no valid load") if reading.loaded_models is None else None
    ranks = len(target.server.engines)
    if ranks not in (1, len(reading.engines)):
        return Fault.RANKS, f"expected {ranks} ranks, found {len(reading.engines)}"
    itl_count = combine(reading.engines).itl_count
    if itl_count is not None and itl_count < (target.itl_count or 0.0):
        return Fault.RESET, "the counters were reset"
    return None
