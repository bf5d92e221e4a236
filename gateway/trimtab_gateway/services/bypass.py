"""Decides which services Envoy balances by itself: at the user's request, or while the picker is overloaded."""

import logging
from collections.abc import Callable
from math import inf

from trimtab._outage_log import OutageLog
from trimtab.contract import Balancing
from trimtab_gateway.reporting.reporter import LEFT_TO_ENVOY
from trimtab_gateway.request.headers import Request
from trimtab_gateway.services.direct import DirectService, find_direct_paths
from trimtab_gateway.services.directory import ANY_POOL, Directory
from trimtab_gateway.services.overload import LONG_WAIT_SECONDS, Overload
from trimtab_gateway.services.service import Service

MAX_NAMED_SERVICES = 5
"""Bounds the length of the warning about an overload."""
REMEDY = "add gateways, give the picker a whole core, or leave services of small requests to Envoy (--balancer=envoy)"
_NOT_RUNNING = "its servers are asleep, starting or down"

log = logging.getLogger("gateway")


class Bypass:
    """Keeps Envoy's direct routes current.

    Attributes:
        body_wait_seconds: returns how long large bodies wait. Headers overtake them, and so do not show that backlog.
    """

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._shared = directory.shared
        self._overload = Overload()
        self._published: list[DirectService] = []
        self._obstacles: dict[str, str] = {}  # of the services that the user has left to Envoy
        self._overload_log = OutageLog(log)
        self._publish_log = OutageLog(log)
        self.body_wait_seconds: Callable[[], float] = lambda: 0.0

    def record_wait(self, seconds: float) -> None:
        """Note how long a request has waited for the picker, and step aside at once if that shows an overload."""
        now = self._shared.clock.monotonic()
        self._shared.lag.record(seconds, now)
        seconds = max(seconds, self.body_wait_seconds())
        if not self._overload.record_wait(seconds, now):
            return
        self.update()
        for service in self._directory:
            service.overloads += 1
        self._overload_log.failed(
            "the picker is overloaded, and requests wait %.1f s for it; %s; %s",
            seconds,
            self._describe(),
            REMEDY,
            now=now,
        )

    def may_skip(self, request: Request) -> bool:
        """Return whether a request of the backlog can go back to Envoy unrouted, which is quicker.

        With several services it cannot, because Envoy would not know its servers.
        """
        if not self._published or self._shared.routes_by_model:
            return False
        service = self._published[0]
        return not (service.names or service.is_permanent) and service.covers(request)

    def update(self) -> None:
        """Tell Envoy about any change. Call this regularly, and whenever a service has news."""
        now = self._shared.clock.monotonic()
        is_overloaded = self._overload.is_active(now)
        if not is_overloaded:
            self._overload_log.succeeded("the picker's overload is over", now=now)
        wanted = (Balancing.ENVOY, Balancing.AUTO) if is_overloaded else (Balancing.ENVOY,)
        obstacles = {service: self._find_obstacle(service) for service in self._directory if service.balancer in wanted}
        direct = [service for service, obstacle in obstacles.items() if not obstacle]
        if self._publish([self._route_to(service) for service in direct]):
            for service in self._directory:
                service.is_bypassed = service in obstacles and not obstacles[service]
        for service in self._directory:
            if service.is_bypassed:
                service.reporter.record_gap(LEFT_TO_ENVOY)
        for service in direct:
            service.refresh_models_if_old()  # requests no longer prompt this, and a server may load an adapter
        self._log_obstacles({s.policy: text for s, text in obstacles.items() if s.balancer is Balancing.ENVOY})

    def _find_obstacle(self, service: Service) -> str:  # noqa: C901, PLR0911 - one return for each reason
        """Return why a service needs the picker; empty if any of its servers gives a right answer."""
        pool = service.pool
        if self._shared.publish_direct_routes is None:
            return "Envoy must run with the current envoy.yaml from --envoy-dir"
        if service.hold_queue.terms.stated_rules is not None:
            return "it has an SLO or a limit"
        if service.timeout_seconds:
            return "it has a timeout"
        if pool.settings.prefill:
            return "it has prefill servers"
        if pool.settings.sticky:
            return "it keeps each client on one server (--sticky or routing.sticky)"
        if service.has_state or find_direct_paths(pool.routes) is None:
            return "its servers hold sessions or tasks"
        if pool.models.servers_differ or any(profile.swaps_models for profile in pool.models.profiles):
            return "its servers have different models or adapters"
        if pool.swaps_models and service.balancer is Balancing.AUTO:
            return "its servers load models on demand"
        if self._directory.unidentified and self._directory.only() and service.balancer is Balancing.AUTO:
            return "a listed server is not identified, and may have another model"
        if self._keeps_burst(service):
            return "a burst of prompts finishes sooner with cache-aware routing"
        if not (self._directory.is_ready and service.is_running) or pool.health.are_all_servers_asleep:
            return _NOT_RUNNING
        unasked = set(pool.models.unasked())
        return _NOT_RUNNING if any(server.endpoint in unasked for server in pool.health.serving()) else ""

    def _keeps_burst(self, service: Service) -> bool:
        """Return whether a service's LLM servers are so slow that a burst would only wait there, in a worse order."""
        pool = service.pool
        if service.balancer is not Balancing.AUTO or service.is_bypassed or not self._overload.may_be_burst:
            return False
        response_seconds = (engine.state.service_seconds or inf for engine in pool.health.serving_engines())
        return pool.settings.llm and min(response_seconds, default=0.0) > LONG_WAIT_SECONDS

    def _route_to(self, service: Service) -> DirectService:
        """Describe how Envoy recognizes a service's requests, and finds its servers."""
        paths = find_direct_paths(service.pool.routes) or ""
        is_permanent = service.balancer is Balancing.ENVOY
        if not self._shared.routes_by_model:
            return DirectService((), ANY_POOL, paths, is_permanent)
        return DirectService(self._directory.names_of(service), f"service:{service.policy}", paths, is_permanent)

    def _publish(self, routes: list[DirectService]) -> bool:
        """Give Envoy these routes unless it has them, and return whether that has worked."""
        publish = self._shared.publish_direct_routes
        if publish is None or routes == self._published:
            return True
        try:
            publish(routes)
        except OSError as error:
            self._publish_log.failed("cannot update Envoy's routes, so it keeps the last ones: %s", error)
            return False
        self._publish_log.succeeded("Envoy's routes are updated again")
        self._published = routes
        self._shared.bypassed_until = inf if routes else self._shared.clock.monotonic()
        return True

    def _log_obstacles(self, obstacles: dict[str, str]) -> None:
        """Report the services that cannot be left to Envoy as the user has asked. The status line covers outages."""
        for policy, obstacle in obstacles.items():
            if obstacle not in ("", _NOT_RUNNING, self._obstacles.get(policy)):
                log.error("%s: balancer envoy does not apply, and the picker routes its requests: %s", policy, obstacle)
        self._obstacles = obstacles

    def _describe(self) -> str:
        """Say what happens to the requests during an overload."""
        parts = []
        for service in self._directory:
            if service.is_bypassed:
                parts.append(f"Envoy balances {service.policy} by itself, without cache-aware routing")
            elif service.balancer is Balancing.PICKER:
                parts.append(f"{service.policy} waits: its balancer is picker")
            else:
                parts.append(f"{service.policy} waits: {self._find_obstacle(service) or 'Envoy has its old routes'}")
        more = len(parts) - MAX_NAMED_SERVICES
        return "; ".join(parts[:MAX_NAMED_SERVICES]) + (f"; and {more} more services" if more > 0 else "")
