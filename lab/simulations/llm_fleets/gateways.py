"""Gateways that share their state as they do through Redis, without HTTP, Redis or a real clock."""

from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from heapq import heappop, heappush
from itertools import count
from math import inf
from random import Random

from trimtab.balancer.shared_state import SharedState
from trimtab.contract import Admission
from trimtab_gateway.admission.exchange import RECHECK_SECONDS
from trimtab_gateway.engines.reading import Reading
from trimtab_gateway.pool import poll_schedule
from trimtab_gateway.pool.membership import Member, StaticMembership
from trimtab_gateway.pool.server import Server
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.services.service import Service, Shared

ROUND_SECONDS = 0.002
"""The round trip to Redis."""
HEARTBEAT_SECONDS = 0.1
READING_SECONDS = 0.01
"""The time in which vLLM renders its metrics, and a gateway receives them."""


class Timeline:
    """A virtual clock and its timers."""

    def __init__(self) -> None:
        self._now = 0.0
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._ids = count()

    def monotonic(self) -> float:
        return self._now

    time = monotonic

    def call_later(self, seconds: float, action: Callable[[], None]) -> None:
        heappush(self._timers, (self._now + seconds, next(self._ids), action))

    def run(self, until: float = inf) -> None:
        """Run the timers until none is left, or until a time."""
        while self._timers and self._timers[0][0] <= until:
            self._now, _, action = heappop(self._timers)
            action()


class Gateways:
    """Some gateways for one service. Each keeps to the concurrency limit by itself, if there is one.

    Attributes:
        redis_fails_at: the time from which each gateway decides alone, and learns nothing from the others.
    """

    def __init__(
        self, timeline: Timeline, members: Sequence[Member], rules: Admission | None, count: int, seed: int
    ) -> None:
        self._timeline = timeline
        self._round_at = inf
        self.redis_fails_at = inf
        self.services = [self._start(members, rules, Random(f"{seed} {number}")) for number in range(count)]

    def share_state(self, until: float) -> None:
        """Tell each gateway the others' load and prompts, as the heartbeat does, regularly until a time."""
        if len(self.services) == 1 or self._timeline.monotonic() >= self.redis_fails_at:
            return
        selectors = [service.pool.state._selector for service in self.services]  # noqa: SLF001 - stands in for Redis
        counts = [Counter(selector.in_flight()) for selector in selectors]
        work = [Counter(selector.work_in_flight()) for selector in selectors]
        for service, selector, own_counts, own_work in zip(self.services, selectors, counts, work, strict=True):
            service.pool.state._session.heartbeat.clients = len(selectors)  # noqa: SLF001 - as above
            selector.set_peer_load(sum(counts, Counter()) - own_counts, work=sum(work, Counter()) - own_work)
            while selector.prefixes.unsent:
                record = selector.prefixes.unsent.popleft()
                for other in selectors:
                    if other is not selector:
                        other.apply_peer_record(record, self._timeline.time())
        if self._timeline.monotonic() < until:
            self._timeline.call_later(HEARTBEAT_SECONDS, partial(self.share_state, until))

    def poll_servers(
        self, read: Callable[[str], Reading | None], until: float, delay_seconds: float = READING_SECONDS
    ) -> None:
        """Have each gateway read the servers on the product's schedule, until a time.

        Args:
            read: returns the present reading of the server at an IP:PORT, or None if it gives none.
            delay_seconds: the age of a reading when it reaches the gateway.
        """
        timeline = self._timeline
        read_at: dict[Server, float] = {}
        in_progress: set[Server] = set()
        used_at = dict.fromkeys(self.services, -inf)

        def deliver(server: Server, reading: Reading | None) -> None:
            in_progress.remove(server)
            if reading is not None:
                server.record_reading(reading, timeline.monotonic())

        def tick(service: Service) -> None:
            now = timeline.monotonic()
            if any(engine.state.models_in_flight for engine in service.pool.engines):
                used_at[service] = now
            if is_used := poll_schedule.is_in_use(service.pool.members, used_at[service], now):
                service.pool.upkeep.refresh(now)
            for server in service.pool.servers:
                is_due = server not in read_at or (is_used and poll_schedule.is_due(server, read_at[server], now))
                if is_due and server not in in_progress:
                    read_at[server] = now
                    in_progress.add(server)
                    timeline.call_later(delay_seconds, partial(deliver, server, read(server.address)))
            if now < until:
                timeline.call_later(poll_schedule.TICK_SECONDS, partial(tick, service))

        for number, service in enumerate(self.services):  # real gateways do not tick in step
            timeline.call_later(poll_schedule.TICK_SECONDS * number / len(self.services), partial(tick, service))

    def _start(self, members: Sequence[Member], rules: Admission | None, random: Random) -> Service:
        shared = Shared(clock=self._timeline, random=random)
        service = Service(SharedState("models/llm", clock=self._timeline), None, shared)
        service.pool.members.sources = (StaticMembership("the scene", members),)
        service.pool.policy_settings = ServiceSettings(llm=True, prefix_aware=True, admission=rules)
        service.pool.update()
        service.hold_queue.on_change = lambda _: self._schedule_round(ROUND_SECONDS)
        return service

    def _schedule_round(self, seconds: float) -> None:
        at = self._timeline.monotonic() + seconds
        if at < self._round_at:
            self._round_at = at
            self._timeline.call_later(seconds, partial(self._run_round, at))

    def _run_round(self, scheduled_at: float) -> None:
        if scheduled_at != self._round_at:
            return  # an earlier round has taken its place
        self._round_at = inf
        now = self._timeline.monotonic()
        queues = [service.hold_queue for service in self.services]
        is_protected = any(queue.protects_requests(now) for queue in queues)
        for queue in queues:
            if now < self.redis_fails_at:
                queue.ledger.protects_elsewhere = is_protected
            claims = queue.start_round()
            queue.settle(claims, queue.ledger.grant_locally(len(claims), queue.terms.limit), now)
        if any(queue.waiters for queue in queues):
            self._schedule_round(RECHECK_SECONDS)
