"""The health of a pool's servers, which decides the order in which they are used. This module does no I/O."""

from collections.abc import Callable, Collection, Container, Sequence
from functools import partial
from itertools import islice
from math import inf

from trimtab._clock import Clock
from trimtab.balancer.shared_state import SharedState
from trimtab_gateway.pool.hang import Hang
from trimtab_gateway.pool.health import NOT_PROBED, STALL_MEMORY_SECONDS, Health, HealthState
from trimtab_gateway.pool.members import Members
from trimtab_gateway.pool.server import Engine, Server, Tier
from trimtab_gateway.pool.waits import find_waits
from trimtab_gateway.runtime.lag import Lag

MAX_PEERS = 8
"""The servers with which a silent one is compared. More cost CPU time whenever a client leaves."""


class FleetHealth:
    """Gives each of a pool's servers its tier.

    Attributes:
        has_had_trials: whether a failing server has ever been due for a trial. Until then, routing skips that check.
        hang: whether no server answers. It affects no tier.
        lag: how far the picker is behind.
        on_availability: called when a server has gone down or come back.
        on_suspicion: called when a server needs a probe.
    """

    def __init__(self, members: Members, state: SharedState, clock: Clock) -> None:
        self._members = members
        self._state = state
        self._clock = clock
        self._serving: list[Server] | None = None  # caches `serving`
        self._serving_endpoints: frozenset[str] = frozenset()
        self._stalled: Collection[str] = ()
        self._stalled_at = 0.0
        self._neighbours: Sequence[FleetHealth] = ()
        self.has_had_trials = False
        self.hang = Hang()
        self.lag = Lag()
        self.on_availability: Callable[[], None] = lambda: None
        self.on_suspicion: Callable[[Server], None] = lambda _: None

    # Evidence

    def on_members(self) -> None:
        """Give the current members their tiers, and have the new ones probed."""
        now = self._clock.monotonic()
        self._serving = None
        for server in self._members.by_endpoint.values():
            self.update(server, now)
        for server in self._members.servers:
            if server.health.needs_probe:
                self.on_suspicion(server)

    def set_neighbours(self, fleets: Sequence[FleetHealth]) -> None:
        """Set the fleets with whose servers these are compared to find outliers, such as one that answers only 404."""
        self._neighbours = fleets
        self._state.compare_with([server.stats for fleet in fleets for server in fleet.serving()])

    def suspect(self, server: Server) -> None:
        """Have a server probed, because a request has failed in a way that a dead server would cause."""
        server.health.needs_probe = True
        self.on_suspicion(server)

    def record_probe(self, server: Server, error: str) -> None:
        """Apply a probe's result, where an empty error means that the server is up."""
        has_changed = error != server.health.probe_error
        server.health.record_probe(error)
        self.update(server, self._clock.monotonic())
        if has_changed:
            self.on_availability()

    def record_start(self, server: Server, *, is_starting: bool) -> None:
        """Note whether a new server says that it is not ready yet."""
        if is_starting != server.startup.is_starting:
            server.startup.is_starting = is_starting
            self.update(server, self._clock.monotonic())
            self.on_availability()

    def record_sleep(self, server: Server, *, is_asleep: bool) -> None:
        """Note whether a server has been put to sleep."""
        if is_asleep != server.is_asleep:
            server.is_asleep = is_asleep
            server.has_slept = True
            self.update(server, self._clock.monotonic())
            self.on_availability()

    def record_command(self, server: Server, path: str) -> None:
        """Apply a successful request to sleep or wake up at once, since the client's next one follows at once."""
        if server.reports_sleep and path.endswith(("/sleep", "/wake_up")):
            server.commanded_at = self._clock.monotonic()
            self.record_sleep(server, is_asleep=path.endswith("/sleep"))

    # Tiers

    def check_servers(self, now: float) -> None:
        """Find the servers that have gone silent, and apply the time that has passed to all tiers."""
        for server in self._members.servers:
            server.health.check_silence(partial(self.peers_of, server), now)
            self.update(server, now)

    def check_stalls(self, now: float) -> None:
        """Find the engines that may hang. One stalled rank does not stall its server's others."""
        earlier = self._stalled
        read_until = now - 2.0 * self.lag.seconds(now)  # both the route and the first token's report are delayed
        names = {engine.name for engine in self._members.engines if engine.is_stalled(read_until)}
        self._stalled = names
        self._stalled_at = now
        for name in {*names, *earlier}:
            if engine := self._members.engine(name):
                server = engine.server
                server.health.record_stall(is_stalled=name in names and engine.rank is None, now=now)
                self.update(server, now)
                if name not in earlier:
                    self.suspect(server)

    def check_hang(self, target_seconds: float, now: float) -> None:
        """Find out whether the whole pool has gone silent, given its latency target."""
        self.hang.record_output(max((engine.state.progressed_at for engine in self._members.engines), default=-inf))
        self.hang.check(find_waits(self._members.servers), target_seconds, now)

    def update(self, server: Server, now: float) -> None:
        """Derive a server's health state and tier from the latest evidence."""
        health = server.health
        if health.has_recovered:
            self._announce_recovery(server, now)
        health.update(now, is_implausibly_fast=self._state.is_implausibly_fast(server.stats))
        if health.state is HealthState.DOWN:
            tier = Tier.DOWN
            for engine in server.engines:
                engine.state.capacity.learner.record_outage()
        elif server.is_asleep:
            tier = Tier.ASLEEP
        elif not server.stats.weight:
            tier = Tier.UNWEIGHTED
        elif server.startup.is_starting:
            tier = Tier.STARTING
        elif (health.breaker.is_open or health.state is HealthState.STALLED) and not health.breaker.is_trial_due(now):
            tier = Tier.STALLED
        else:
            tier = Tier.NORMAL
            self.has_had_trials |= health.breaker.is_open
        if tier is not server.tier:
            server.tier = tier
            self._serving = None
        for engine in server.engines:
            is_stalled = engine.name in self._stalled and now < self._stalled_at + STALL_MEMORY_SECONDS
            engine.tier = max(tier, Tier.STALLED) if is_stalled else tier

    def _announce_recovery(self, server: Server, now: float) -> None:
        """Give the failing servers a trial, since whatever has failed this one may have failed them too."""
        server.health.has_recovered = False
        for peer in self._members.servers:
            if peer.health.is_failing:
                peer.health.follow_peer()
                self.update(peer, now)

    # Lookups

    def serving(self) -> list[Server]:
        """Return the servers that requests go to: those that are up and have a weight, or else the last resorts."""
        if self._serving is None:
            worst_tier = max(min((server.tier for server in self._members.servers), default=Tier.NORMAL), Tier.STALLED)
            self._serving = [server for server in self._members.servers if server.tier <= worst_tier]
            self._serving_endpoints = frozenset(server.endpoint for server in self._serving)
        return self._serving

    def serving_endpoints(self) -> frozenset[str]:
        """Return the endpoints of the servers that requests go to."""
        if self._serving is None:
            self.serving()
        return self._serving_endpoints

    def serving_engines(self) -> list[Engine]:
        """Return the engines of the servers that requests go to."""
        if len(self.serving()) == len(self._members.servers):
            return self._members.engines
        return [engine for server in self.serving() for engine in server.engines]

    @property
    def are_all_servers_asleep(self) -> bool:
        """Whether there are servers, and all have been put to sleep. Unlike with `is_asleep`, no request wakes them."""
        return bool(self._members.servers) and self.serving()[0].tier is Tier.ASLEEP

    def down_endpoints(self) -> list[str]:
        """Return the endpoints that fail the probe."""
        return [endpoint for endpoint, server in self._members.by_endpoint.items() if server.tier is Tier.DOWN]

    def peers_of(self, server: Server) -> list[Health]:
        """Return the health of some other servers that work, also in other services that have the same model."""
        fleets = (self, *self._neighbours)
        others = (each.health for fleet in fleets for each in fleet.serving() if each is not server)
        return list(islice((health for health in others if not health.breaker.is_open), MAX_PEERS))

    def problems(self, ignored: Container[Server] = ()) -> list[str]:
        """Describe what is wrong with the membership sources and the servers, for the log."""
        return [*(source.problem for source in self._members.sources if source.problem), *self.server_problems(ignored)]

    def server_problems(self, ignored: Container[Server] = ()) -> list[str]:
        """Describe what is wrong with the servers, apart from the ignored ones."""
        problems = []
        by_state: dict[str, list[str]] = {}
        for server in (each for each in self._members.servers if each not in ignored):
            if server.health.probe_error not in ("", NOT_PROBED):
                by_state.setdefault(f"down ({server.health.probe_error})", []).append(server.endpoint)
            elif server.is_asleep:
                by_state.setdefault("asleep", []).append(server.endpoint)
            elif server.health.breaker.is_hung:
                by_state.setdefault("stalled (it finishes no requests while others do)", []).append(server.endpoint)
            elif server.health.state is HealthState.FAILING:
                by_state.setdefault("failing (its last requests have all failed; see its log)", []).append(
                    server.endpoint
                )
        for state, (first, *others) in by_state.items():
            verb = "is" if len(others) == 1 else "are"
            more = f", and so {verb} {len(others)} more" if others else ""
            problems.append(f"{first} is {state}{more}")
        return problems
