"""All services of a gateway, by name and by model. This module does no I/O."""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from operator import attrgetter

from trimtab.contract import Balancing
from trimtab_gateway.pool.inference_pool import InferencePools
from trimtab_gateway.pool.models import merge_cards
from trimtab_gateway.pool.server import Server, Tier
from trimtab_gateway.prefill.link import PrefillLink
from trimtab_gateway.profiles.profile import ModelCard
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.proxy_buffers import ProxyBuffers
from trimtab_gateway.services.outcomes import Outcomes
from trimtab_gateway.services.service import Service, Shared
from trimtab_gateway.services.shortage import Shortages
from trimtab_gateway.services.unidentified import Unidentified
from trimtab_gateway.services.usage import Usage

MAX_REMOVED_OUTCOMES = 64
"""The removed services whose counts go on if they return. More take more memory where policies come and go."""
PATH_PREFIX = "/services/"
ANY_POOL = "*"
"""The pool of a gateway with one service. Envoy falls back to it if a request has no other."""
PREFILL_POOL = "prefill"
"""The only pool of a prefill server, and the name of Envoy's cluster for it."""
FOLLOW_UP_POOL = "follow-ups"
"""Keeps an ejected or draining server known to Envoy, for its sessions and tasks. No request names this pool."""
WEIGHT_STEPS = 10
"""The weight in Envoy of a service's best server. With more steps, noise would keep changing Envoy's endpoints."""


class Unrouted(StrEnum):
    """The reasons why a request belongs to no service."""

    UNKNOWN_MODEL = "unknown_model"
    UNKNOWN_SERVICE = "unknown_service"
    NO_MODEL = "no_model"


@dataclass(frozen=True, slots=True)
class _Listing:
    """What one service contributes to the directory.

    Attributes:
        names: those by which clients may select the models in `cards`.
        pools: for each server's IP:PORT, the groups within which Envoy may choose it by itself.
        weights: by IP:PORT, if the service is left to Envoy.
    """

    cards: dict[str, ModelCard]
    names: list[str]
    pools: dict[str, tuple[str, ...]]
    knows_servers: bool
    is_asleep: bool
    weights: dict[str, int] = field(default_factory=dict)


def _weights_of(service: Service) -> dict[str, int]:
    """Return Envoy's weight for each server of a service that is left to it."""
    servers = service.pool.health.serving() if service.balancer is Balancing.ENVOY else ()
    top_weight = max((server.stats.weight for server in servers), default=0.0) or 1.0
    return {server.address: max(round(WEIGHT_STEPS * server.stats.weight / top_weight), 1) for server in servers}


def _needs_picker(service: Service) -> bool:
    """Return whether Envoy must refuse a service's requests without the picker, as it could return another's file."""
    return service.pool.routes.state.files_collide and len(service.pool.members.by_endpoint) > 1


def _sources_of(service: Service) -> object:
    """Return all that a service's listing depends on, at a cost that does not grow with its models."""
    pool = service.pool
    addresses = {endpoint: pool.members.addresses.address(endpoint) for endpoint in pool.members.by_endpoint}
    serving = {server.endpoint for server in pool.health.serving()}
    flags = (pool.members.source is not None, pool.members.is_asleep, service.has_state, service.bindings.has_names)
    return pool.models.version, addresses, serving, set(pool.members.draining), flags, _weights_of(service)


class Directory:
    """Finds the service for a request.

    Attributes:
        version: grows whenever the servers or the models have changed.
        is_complete: whether it is known which services there are. It starts false if they are read from Redis.
        retired: the services that were removed, but whose servers are draining. Only follow-ups reach them.
        grpc_services: those whose servers are known to speak only gRPC.
        unidentified: a listed server that may have any model which the others do not list.
        proxy_buffers: the services' shares of the proxy's memory.
        shortages: wakes further services of a model whose requests keep waiting.
        on_change: called when a service has news, and `refresh` should be called soon.
        on_roles: called when a service has named another prefill service.
    """

    def __init__(self, shared: Shared) -> None:
        self.shared = shared
        self.aliases: dict[str, Service] = {}  # further names, for a path or a header
        self.grpc_services: set[Service] = set()
        self.retired: set[Service] = set()
        self.unidentified: Unidentified | None = None
        self.version = 0
        self.is_complete = True
        self.unrouted = Counter(dict.fromkeys(Unrouted, 0))
        self.proxy_buffers = ProxyBuffers()
        self.shortages = Shortages(self.by_model, shared.clock)
        self.usage = Usage()
        self.unrouted_outcomes = Outcomes()
        self._removed_outcomes: deque[Outcomes] = deque(maxlen=MAX_REMOVED_OUTCOMES)  # keeps them in `shared.outcomes`
        self.inference_pools = InferencePools()
        self.on_change: Callable[[], None] = lambda: None
        self.on_roles: Callable[[], None] = lambda: None
        self._all_services: dict[str, Service] = {}
        self._services: dict[str, Service] = {}  # those that clients can reach
        self._prefill_policies: dict[Service, str] = {}
        self._listings: dict[Service, _Listing] = {}
        self._sources: dict[Service, object] = {}  # what each listing was built from
        self._changed: set[Service] = set()
        self._by_model: dict[str, list[Service]] = {}
        self._given_names: dict[Service, tuple[str, ...]] = {}
        self._has_been_ready = False
        self._routes_by_model = shared.routes_by_model  # as of the listings
        shared.is_listed = self._is_listed

    def _is_listed(self, server: Server) -> bool:
        """Return whether any service gives a server new work, under any name."""
        return any(service.pool.members.has_member_like(server) for service in self._all_services.values())

    def __iter__(self) -> Iterator[Service]:
        return iter(list(self._services.values()))

    @property
    def all_services(self) -> list[Service]:
        """The services with those of prefill servers, which iteration and all lookups leave out."""
        return list(self._all_services.values())

    def add(self, service: Service) -> None:
        """Start routing requests to a service."""

        def mark_changed() -> None:
            """Have the service's listing rebuilt."""
            self._changed.add(service)
            if service.prefill_policy != self._prefill_policies.get(service):
                self._assign_roles()
                self.on_roles()
            self.on_change()

        self._all_services[service.policy] = service
        self.retired.discard(service)
        self._assign_roles()
        service.on_change = mark_changed
        if self._has_been_ready:
            service.hold_queue.cold_start.await_proxies()
        mark_changed()

    def retire(self, service: Service) -> None:
        """Hide a service from new requests, until it is removed or added again."""
        self.retired.add(service)
        self._assign_roles()
        self.on_change()

    def remove(self, service: Service) -> None:
        """Stop routing requests to a service, and refuse those that wait for it."""
        del self._all_services[service.policy]
        self.retired.discard(service)
        self._assign_roles()
        service.on_change = lambda: None
        service.hold_queue.refuse_all()
        self._removed_outcomes.append(service.outcomes)
        self._changed.discard(service)
        self._given_names.pop(service, None)
        self._listings.pop(service, None)
        self._sources.pop(service, None)
        self._rebuild()
        self.on_change()

    def set_given_names(self, service: Service, names: tuple[str, ...]) -> None:
        """Let the names that the user has given a service select it as a `model`, beside those of its models."""
        if names != self._given_names.get(service, ()):
            self._given_names[service] = names
            self._sources.pop(service, None)
            service.on_change()

    def given_names_of(self, service: Service) -> tuple[str, ...]:
        """Return the names that the user has given a service."""
        return self._given_names.get(service, ())

    def is_granted_by_name(self, service: Service, allowed: Collection[str]) -> bool:
        """Return whether a key's `models` cover a whole service. A name that may be a model's covers only that."""
        granted = set(self._given_names.get(service, ())).intersection(allowed)
        models = service.pool.models
        are_models_known = bool(models.remembered) or not service.pool.settings.llm
        return bool(granted and are_models_known and granted.difference(models.names(), models.remembered))

    def _assign_roles(self) -> None:
        """Link each decode service to the prefill service that it names, and hide that from clients."""
        services = self._all_services
        self._prefill_policies = {service: service.prefill_policy for service in services.values()}
        hidden = {*self._prefill_policies.values(), *(service.policy for service in self.retired)}
        visible = {policy: service for policy, service in services.items() if policy not in hidden}
        for policy, service in services.items():
            if (policy in visible) != (policy in self._services):
                self._sources.pop(service, None)
                self._changed.add(service)
            service.hold_queue.decode_queues = []
        self._services = visible
        for service, policy in self._prefill_policies.items():
            if (prefill := services.get(policy)) is None:
                service.prefill = None
                continue
            prefill.hold_queue.decode_queues.append(service.hold_queue)
            if service.prefill is None or service.prefill.pool is not prefill.pool:
                service.prefill = PrefillLink(prefill.scheduler, prefill.hold_queue, prefill.poller.on_request)

    def refresh(self) -> None:
        """Take in the services' changes. This is cheap if there are none."""
        has_news = self._routes_by_model != self.shared.routes_by_model
        if has_news:
            self._routes_by_model = self.shared.routes_by_model
            self._sources.clear()
            for service in self.all_services:
                service.pool.update()
        while self._changed:
            service = self._changed.pop()
            sources = _sources_of(service)
            if sources == self._sources.get(service):
                continue
            self._sources[service] = sources
            listing = self._list(service)
            has_news = has_news or listing != self._listings.get(service)
            self._listings[service] = listing
        if has_news:
            self._rebuild()

    @property
    def is_ready(self) -> bool:
        """Whether enough is known to route. Until then, the proxy keeps the servers that it has."""
        if not self._has_been_ready and self.is_complete:
            services = self._services.values()
            has_servers = not services or any(service.pool.members.source is not None for service in services)
            self._has_been_ready = has_servers and all(
                s.is_discovered and not s.pool.members.is_loading for s in services
            )
        return self._has_been_ready

    def only(self) -> Service | None:
        """Return the service that gets every request, or None if the gateway routes by model."""
        return None if self.shared.routes_by_model else next(iter(self._services.values()), None)

    def by_name(self, name: str) -> Service | None:
        """Return the service for `namespace/name`, or for a name that only one namespace has."""
        retired = (
            each for each in self.retired if name in self._own_names(each) and each.pool.members.has_awaited_results
        )
        if "/" in name:
            return self._services.get(name) or self.aliases.get(name) or next(retired, None)
        matches = [service for policy, service in self._services.items() if policy.partition("/")[2] == name]
        return matches[0] if len(matches) == 1 else self.aliases.get(name) or next(retired, None)

    def _own_names(self, service: Service) -> tuple[str, ...]:
        return service.policy, service.policy.partition("/")[2], *map(str.lower, self._given_names.get(service, ()))

    def names_of(self, service: Service) -> tuple[str, ...]:
        """Return the names that select a service both in a header and in a path, whatever follows them there."""
        name = service.policy.partition("/")[2]
        is_namespace = any(policy.startswith(f"{name}/") for policy in (*self._services, *self.aliases))
        return (service.policy, name) if self.by_name(name) is service and not is_namespace else (service.policy,)

    def by_path(self, target: str) -> tuple[Service, str] | None:
        """Return the service that a path under `PATH_PREFIX` names, and the path and query without that prefix."""
        path, separator, query = target.removeprefix(PATH_PREFIX).partition("?")
        segments = path.split("/")
        for length in (2, 1):
            if service := self.by_name("/".join(segments[:length]).lower()):
                return service, "/" + "/".join(segments[length:]) + separator + query
        return None

    def by_model(self, model: str) -> Sequence[Service]:
        """Return the services that have a model, in order of name."""
        self.refresh()
        return self._by_model.get(model, ())

    def models_of(self, service: Service) -> list[str]:
        """Return the values of `model` that select a service."""
        return list(dict.fromkeys((*service.pool.models.names(), *self._given_names.get(service, ()))))

    def by_protocol(self, request: Request) -> list[Service]:
        """Return the services that speak a request's protocol, gRPC or HTTP, or all if none is known to."""
        is_grpc = request.headers.get("content-type", "").startswith("application/grpc")
        return [service for service in self if (service in self.grpc_services) == is_grpc] or list(self)

    def by_stored_response(self, response_id: str) -> Service | None:
        """Return the service on one of whose servers a response is stored."""
        return next((service for service in self if service.pool.state.stores_response(response_id)), None)

    def cards(self) -> dict[str, ModelCard]:
        """Return the models of all services, by name."""
        self.refresh()
        return merge_cards(listing.cards for listing in self._listings.values())

    def pools(self) -> dict[str, list[str]]:
        """Return every server's IP:PORT, with the groups within which Envoy may choose it by itself."""
        self.refresh()
        merged: dict[str, set[str]] = {}
        for listing in self._listings.values():
            for address, pools in listing.pools.items():
                merged.setdefault(address, set()).update(pools)
        return {address: sorted(merged[address]) for address in sorted(merged)}

    def weights(self) -> dict[str, int]:
        """Return the weight of each IP:PORT of the services that are left to Envoy."""
        self.refresh()
        return dict(sorted(item for listing in self._listings.values() for item in listing.weights.items()))

    def pool_for(self, service: Service, request: Request) -> str:
        """Return the group of servers to which Envoy must keep a request, if it retries or the picker fails."""
        if _needs_picker(service):
            return f"state:{service.policy}"
        if request.has_several_services or (request.model and service.pool.models.is_partial(request.model)):
            return f"model:{request.model}"
        return f"service:{service.policy}" if self.shared.routes_by_model else ANY_POOL

    def _list(self, service: Service) -> _Listing:
        """Build a service's listing."""
        pool = service.pool
        pools: dict[str, tuple[str, ...]] = {
            server.address: (FOLLOW_UP_POOL,) for server in pool.members.draining.values()
        }
        if service in self.retired:
            return _Listing({}, [], pools, knows_servers=True, is_asleep=False)
        if service.policy not in self._services:
            addresses = (server.address for server in pool.servers)
            return _Listing(
                {},
                [],
                dict.fromkeys(addresses, (PREFILL_POOL,)),
                pool.members.source is not None,
                pool.members.is_asleep,
            )
        cards = dict(pool.models.cards())
        serving = {server.endpoint for server in pool.health.serving()}
        all_names = self.models_of(service)
        names = pool.models.names_by_endpoint(all_names)
        served = {name for endpoint in serving for name in names.get(endpoint, ())}
        whole = [ANY_POOL]
        if self.shared.routes_by_model:
            whole = [f"service:{service.policy}", f"service:{service.policy.partition('/')[2]}"]
        if _needs_picker(service):
            whole = [f"state:{service.policy}"]
        for endpoint, own_names in names.items():
            # An ejected server stays a last resort for a model that no other server has.
            is_serving = endpoint in serving
            own_pools = [f"model:{name}" for name in own_names if is_serving or name not in served]
            own_pools += whole if is_serving else ()
            may_hold_state = service.has_state or service.bindings.has_names
            if may_hold_state and pool.members.by_endpoint[endpoint].tier in (
                Tier.STARTING,
                Tier.UNWEIGHTED,
                Tier.DOWN,
            ):
                own_pools.append(FOLLOW_UP_POOL)
            if own_pools and (address := pool.members.addresses.address(endpoint)):
                pools[address] = tuple(sorted(own_pools))
        return _Listing(
            cards, all_names, pools, pool.members.source is not None, pool.members.is_asleep, _weights_of(service)
        )

    def _rebuild(self) -> None:
        """Index the services by model, and divide the memory for prefix indexes by their numbers of servers."""
        self.version += 1
        self._by_model = {}
        for service in sorted(self._listings, key=attrgetter("policy")):
            for name in self._listings[service].names:
                self._by_model.setdefault(name, []).append(service)
        sizes = {s: max(len(listing.pools), 1) for s, listing in self._listings.items() if s.pool.settings.prefix_aware}
        total = sum(sizes.values())
        for service, size in sizes.items():
            service.pool.state.limit_index_memory(size / total)
        self._link_neighbours()

    def _link_neighbours(self) -> None:
        """Tell each pool about the others that have one of its models, whose servers it is compared with."""
        neighbours: dict[Service, set[Service]] = {service: set() for service in self._listings}
        for services in {tuple(services) for services in self._by_model.values() if len(services) > 1}:
            for service in services:
                neighbours[service].update(services)
        for service, others in neighbours.items():
            service.pool.set_neighbours([other.pool for other in others if other is not service])
