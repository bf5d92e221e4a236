"""The state that all ext_proc streams of a process share."""

import logging
from collections.abc import Callable
from weakref import WeakSet

from trimtab_gateway.envoy.protos import UploadSize
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.request.body import BodyBudget
from trimtab_gateway.request.cors import AllowedOrigins
from trimtab_gateway.services.bypass import Bypass
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.model_search import ModelSearch

log = logging.getLogger("gateway")


class Picker:
    """The services, and what has been learned about the proxies.

    Attributes:
        names_server: whether responses get a header that names their server.
        awaiting_first_token: what to call when Envoy reports a request's first token, by request id.
        awaiting_activity: what to call when Envoy reports that a response goes on, by request id.
        awaiting_response_id: the requests whose stored response has begun, but whose id Envoy has yet to report.
        awaiting_prefill: what to call when Envoy reports the status of a remote prefill, by its id.
        passive_streams: for each open WebSocket or event stream that is not known to be work, by request id, whether
            it may follow a task.
        has_prefill_script: whether the bundled Envoy can call prefill servers.
        uploads: what to call when Envoy reports the size or the end of a body, by upload id.
        unclaimed_upload_ends: the latest upload ids whose end was reported while they had no request.
        wait_deadlines: what to call for each request that has had to wait, and at which monotonic time, earliest first.
        reporting_servers: the connections whose proxy has been seen to report which server answered.
        withholding_bodies: the connections whose proxy has ignored a request for a body.
        has_current_config: for each open EDS call, whether its Envoy has the bundled configuration.
    """

    def __init__(self, directory: Directory, *, names_server: bool = False) -> None:
        self.directory = directory
        self.model_search = ModelSearch(directory)
        self.bypass = Bypass(directory)
        self.names_server = names_server
        self.allowed_origins = AllowedOrigins()
        self.body_budget = BodyBudget()
        self.awaiting_first_token: dict[str, Callable[[], None]] = {}
        self.awaiting_activity: dict[str, Callable[[], None]] = {}
        self.awaiting_response_id: set[str] = set()
        self.awaiting_prefill: dict[str, Callable[[int], None]] = {}
        self.passive_streams: dict[str, bool] = {}
        self.has_prefill_script = False
        self.uploads: dict[str, Callable[[UploadSize], None]] = {}
        self.unclaimed_upload_ends: dict[str, None] = {}
        self.wait_deadlines: dict[Callable[[], None], float] = {}
        self.reporting_servers: WeakSet[object] = WeakSet()
        self.withholding_bodies: WeakSet[object] = WeakSet()
        self.has_current_config: dict[object, bool] = {}
        self._warnings: set[str] = set()

    @property
    def has_outdated_envoy(self) -> bool:
        """Whether a user's own Envoy lacks the bundled configuration. Another EDS client cannot make it so."""
        return bool(self.has_current_config) and not any(self.has_current_config.values())

    def poll(self) -> None:
        """Send the proxies any new servers, and continue the requests that were waiting for them."""
        self.directory.refresh()
        self.directory.shared.watches.push_updates()
        for service in self.directory.all_services:
            service.hold_queue.poll()
            if service.pool.routes.open_streams:
                self._warn_about_streams(service.pool)
        self.bypass.update()
        self.model_search.poll()
        self._expire_waits()

    def _warn_about_streams(self, pool: Pool) -> None:
        """Name each route whose streams keep all other requests waiting."""
        slots = sum(engine.state.capacity.stated for engine in pool.health.serving_engines())
        for route in pool.routes.open_streams.find_blocking_routes(slots, self.directory.shared.clock.monotonic()):
            self.warn_once(
                f"{pool.policy}: open streams of {route} hold all slots. "
                "If that route does not run the model, give it the class cheap in a profile (--profiles)"
            )

    def _expire_waits(self) -> None:
        """Refuse the requests whose waits in several stages add up to the proxy's timeout."""
        now = self.directory.shared.clock.monotonic()
        while self.wait_deadlines:
            expire, deadline = next(iter(self.wait_deadlines.items()))
            if now < deadline:
                return
            del self.wait_deadlines[expire]
            expire()

    def refuse_all(self) -> None:
        """Answer every waiting request with an error."""
        for service in self.directory.all_services:
            service.hold_queue.refuse_all()
        self.model_search.refuse_all()

    def warn_about_proxy(self, problem: str) -> None:
        """Warn once about a problem with the proxy's configuration."""
        self.warn_once(f"{problem}; update the proxy's configuration from manifests/components/gateway/envoy.yaml")

    def warn_once(self, message: str) -> None:
        """Log a warning, unless it has been logged before."""
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning("%s", message)
