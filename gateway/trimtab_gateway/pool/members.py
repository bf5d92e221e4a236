"""Which servers a pool has, and their addresses. This module does no I/O."""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace

from trimtab._clock import Clock
from trimtab.balancer.shared_state import EndpointStats, SharedState
from trimtab.contract import Endpoint
from trimtab_gateway.pool.address import AddressBook, host_and_port
from trimtab_gateway.pool.advice import advise
from trimtab_gateway.pool.dns import Resolver
from trimtab_gateway.pool.health import Health
from trimtab_gateway.pool.life_cycle import DRAIN_SECONDS, PendingResults, ServerDrain
from trimtab_gateway.pool.membership import Member, MembershipSource
from trimtab_gateway.pool.server import Engine, Server
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.pool.upstream import IP_SUFFIX, Upstream, Upstreams
from trimtab_gateway.request.headers import Request

SLEEP_SECONDS = 60.0
"""How long the pods that were running at a scale to zero get no requests.

The controller announces it first, and then removes them. If they are still there after this time, it has failed to.
"""


class Members:
    """The servers of one pool, from when they are listed until they have drained.

    Args:
        create_server: returns a new server of the pool, given its endpoint, `ready_at`, statistics and health.
        on_new_member: called with the endpoint of a member that has got a new record.
        on_sleep_expired: called when the pods that a scale to zero has failed to remove can be members again.
        on_drain_ended: called when a draining server has been forgotten.

    Attributes:
        sources: the membership sources. The first one that knows the servers decides.
        source: that source; None while none does.
        by_endpoint: the members, which are the servers that are starting or ready.
        draining: the others, which get only follow-ups.
        servers: the members that have an address, and so can get requests.
        engines: the engines of those servers.
        all_engines: the same with those of the draining servers.
        is_asleep: whether the service is scaled to zero, and will scale up for a request.
    """

    def __init__(
        self,
        state: SharedState,
        upstreams: Upstreams,
        clock: Clock,
        *,
        create_server: Callable[[str, float | None, EndpointStats, Health], Server],
        on_new_member: Callable[[str], None],
        on_sleep_expired: Callable[[], None],
        on_drain_ended: Callable[[], None],
    ) -> None:
        self._state = state
        self._clock = clock
        self._create_server = create_server
        self._on_new_member = on_new_member
        self._on_sleep_expired = on_sleep_expired
        self._on_drain_ended = on_drain_ended
        self._by_address: dict[str, Server] = {}
        self._engines_by_name: dict[str, Engine] = {}
        self._listed: Collection[str] = ()  # the endpoints of the last update
        self._locations: Collection[object] = ()
        self._sleep_started_at: float | None = None
        self._put_to_sleep: frozenset[tuple[str, float | None]] = frozenset()
        self.sources: Sequence[MembershipSource] = ()
        self.source: MembershipSource | None = None
        self.by_endpoint: dict[str, Server] = {}
        self.draining: dict[str, Server] = {}
        self.servers: list[Server] = []
        self.engines: list[Engine] = []
        self.all_engines: list[Engine] = []
        self.is_asleep = False
        self.resolver = Resolver(clock)
        self.addresses = AddressBook(self.resolver, upstreams)

    @property
    def is_loading(self) -> bool:
        """Whether a source or Redis has yet to give its first answer, which may change the servers."""
        awaits_ranking = not (self.by_endpoint or self._state.has_tried_redis)
        return awaits_ranking or any(source.is_loading for source in self.sources)

    def update(self, settings: ServiceSettings) -> tuple[Sequence[Member], list[Endpoint]]:
        """Rebuild the servers from their source, and return the members and the ranking's advice for each."""
        listed = self._read_members()
        members = self._without_sleeping([member for member in listed if not member.is_draining])
        rows = advise(members, self._state.ranking, settings, have_weights_expired=self._state.have_weights_expired)
        if self.addresses.resolver is self.resolver:
            self.resolver.set_endpoints(member.endpoint for member in members)
            members, rows = self._expand_names(members, rows)
        previous = [*self.draining.values(), *self.servers]
        all_stats = self._state.install(rows, settings)
        self.by_endpoint = {m.endpoint: self._server_for(m, stats) for m, stats in zip(members, all_stats, strict=True)}
        self.addresses.set_endpoints(self.by_endpoint)
        self._update_draining(previous, listed)
        self._apply_addresses()
        self._keep_results(previous)
        return members, rows

    def _read_members(self) -> Sequence[Member]:
        """Return the servers according to the first source that knows them."""
        for source in self.sources:
            members = source.members(self._state.ranking)
            if members is not None:
                self.source = source
                return members
        self.source = None
        return ()

    def _expand_names(self, members: Sequence[Member], rows: list[Endpoint]) -> tuple[list[Member], list[Endpoint]]:
        """Repeat each member and its row for every server behind its host name."""
        all_members = []
        all_rows = []
        for member, row in zip(members, rows, strict=True):
            for endpoint in self.resolver.expand(member.endpoint):
                is_same = endpoint == member.endpoint
                all_members.append(member if is_same else replace(member, endpoint=endpoint))
                all_rows.append(row if is_same else replace(row, endpoint=endpoint))
        return all_members, all_rows

    def _server_for(self, member: Member, stats: EndpointStats) -> Server:
        """Return a member's record. A pod that has become ready again, or has another's address, gets a new one."""
        server = self.by_endpoint.get(member.endpoint)
        earlier = server or self.draining.get(member.endpoint)
        if server is None or server.ready_at != member.ready_at:
            # A ready pod may not listen at all, like the workers of a multi-node replica.
            is_proven = member.ready_at is None
            server = self._create_server(member.endpoint, member.ready_at, stats, Health(stats, is_proven=is_proven))
            server.is_asleep = server.has_slept = member.is_asleep
            self._on_new_member(member.endpoint)
        server.description = member.description
        server.inspection = member.inspection
        if member.inspection is not None:
            server.startup = member.inspection.startup
        rank_stats = self._state.ranks_of(stats)
        if max(len(rank_stats), 1) != len(server.engines):
            ranks = [Engine(server, each, number) for number, each in enumerate(rank_stats)]
            server.engines = ranks or [Engine(server, stats)]
        if earlier is not None and earlier is not server:  # a pod that was only unready still runs its requests
            for engine, earlier_engine in zip(server.engines, earlier.engines, strict=False):
                engine.state.capacity.inherit_claims(earlier_engine.state.capacity)
        return server

    def _apply_addresses(self) -> None:
        """Give each server its current address from the address book."""
        for server in self.by_endpoint.values():
            server.upstream = self.addresses.upstream(server.endpoint)
            server.address = server.upstream.address
        self.servers = [server for server in self.by_endpoint.values() if server.address]
        self.engines = [engine for server in self.servers for engine in server.engines]
        self.all_engines = self.engines + [engine for server in self.draining.values() for engine in server.engines]
        self._engines_by_name = {engine.name: engine for engine in self.engines}
        self._locations = {server.location for server in self.servers}
        self._by_address = {server.address: server for server in self.servers}

    # Scale to zero

    @property
    def is_scaling_to_zero(self) -> bool:
        """Whether the controller still has time to remove the pods."""
        return self._sleep_started_at is not None and bool(self._put_to_sleep)

    def check_sleep(self) -> None:
        """Return to the pods that a scale to zero should have removed by now. Call this regularly."""
        started_at = self._sleep_started_at
        if self._put_to_sleep and started_at is not None and self._clock.monotonic() - started_at >= SLEEP_SECONDS:
            self._put_to_sleep = frozenset()
            self._on_sleep_expired()

    def _without_sleeping(self, members: Sequence[Member]) -> Sequence[Member]:
        """Leave out the servers that a scale to zero is removing. Any other server ends the sleep."""
        if not self._state.asleep:
            self._sleep_started_at = None
            self.is_asleep = False
            return members
        if self._sleep_started_at is None:
            self._sleep_started_at = self._clock.monotonic()
            self._put_to_sleep = frozenset((member.endpoint, member.ready_at) for member in members)
        awake = [m for m in members if not m.is_terminating and (m.endpoint, m.ready_at) not in self._put_to_sleep]
        self.is_asleep = not awake
        return awake

    # Draining

    def _update_draining(self, previous: Sequence[Server], listed: Sequence[Member]) -> None:
        """Keep the servers that are no longer members for their follow-ups, unless they are known to be gone."""
        servers = {server.endpoint: server for server in previous}
        for server in previous:
            if (endpoint := self._displaced_endpoint(server)) and endpoint not in servers:
                servers[endpoint] = self._adopt(endpoint, server.upstream)
                servers[endpoint].results = server.results
                server.results = PendingResults()
        for member in listed:
            if member.is_draining and member.endpoint not in servers and member.endpoint not in self._listed:
                with suppress(ValueError):  # it has no address
                    servers[member.endpoint] = pod = self._adopt(member.endpoint, self.addresses.build(member.endpoint))
                    pod.results.record_use(self._clock.monotonic())  # it had tasks before this gateway started
        self._listed = {member.endpoint for member in listed}
        lists_draining = self.source is not None and self.source.lists_draining
        self.draining = {}
        for endpoint, server in servers.items():
            if endpoint not in self.by_endpoint and (endpoint in self._listed or not lists_draining):
                server.drain = server.drain or ServerDrain(self._clock.monotonic() + DRAIN_SECONDS, server.profile)
                self.draining[endpoint] = server

    def _displaced_endpoint(self, server: Server) -> str:
        """Return a new endpoint for a server whose host name now stands for another; empty for any other server."""
        old = server.upstream
        new = self.addresses.upstream(server.endpoint)
        if new is old or not new.address or old.server_name:  # an HTTPS name stands for one ingress
            return ""
        address = (*old.real_addresses, old.address)[0]
        ip, _ = host_and_port(address) or ("", 0)
        return "" if address in (new.address, *new.real_addresses) else f"{server.endpoint}{IP_SUFFIX}{ip}"

    def _adopt(self, endpoint: str, upstream: Upstream) -> Server:
        """Return a record for a draining server that has not been a member under this endpoint."""
        stats = EndpointStats(endpoint)
        server = self._create_server(endpoint, None, stats, Health(stats, is_proven=True))
        server.upstream = upstream
        server.address = upstream.address
        server.engines = [Engine(server, stats)]
        return server

    def _keep_results(self, previous: Sequence[Server]) -> None:
        """Let a server that is listed again, or under another name, keep its unfetched tasks."""
        results = {server.location: server.results for server in previous if server.drain is not None}
        for server in self.servers if results else ():
            server.results = results.get(server.location, server.results)

    def forget(self, server: Server) -> None:
        """End a server's drain."""
        if self.draining.get(server.endpoint) is server:
            del self.draining[server.endpoint]
            self.all_engines = [engine for engine in self.all_engines if engine.server is not server]
            self._on_drain_ended()

    @property
    def is_draining(self) -> bool:
        """Whether a removed server may still have requests or tasks."""
        return any(server.drain and not server.drain.is_drained for server in self.draining.values())

    @property
    def has_awaited_results(self) -> bool:
        """Whether a client may still return to a removed server."""
        now = self._clock.monotonic()
        return any(server.has_awaited_results(now) for server in self.draining.values())

    def draining_engines(self, name: str) -> Sequence[Engine]:
        """Return the engines of a draining server, or the one of them that has this name."""
        engines = self.all_engines[len(self.engines) :]
        return [engine for engine in engines if name in (engine.name, engine.endpoint)]

    def draining_holders(self, request: Request) -> Sequence[Engine]:
        """Return the draining engines to which a follow-up is bound; none for any other request."""
        return () if request.holder is None else self.draining_engines(request.holder.name)

    # Lookups

    def engine(self, name: str) -> Engine | None:
        """Return the engine with this name, if it can get requests."""
        return self._engines_by_name.get(name)

    def has_member_like(self, server: Server) -> bool:
        """Return whether a server of any pool is a member of this one, under any name."""
        return server.location in self._locations

    def server_at(self, address: str) -> Server | None:
        """Return the server with this IP:PORT."""
        return self._by_address.get(address)
