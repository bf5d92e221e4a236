"""The settings that the picker passes to its jobs process."""

import signal
from dataclasses import dataclass, field

from trimtab_common.settings import Settings
from trimtab_gateway.profiles.routes import Route
from trimtab_gateway.request.operators import Operators

STANDBY_SIGNALS = {True: signal.SIGUSR1, False: signal.SIGUSR2}
"""The signals that set `is_standby` in a running process."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOptions:
    """How jobs are stored and forwarded.

    Attributes:
        settings: those of Redis and the log.
        home: the name, in the form of a policy's, under which files, batches and webhooks are stored.
        scope: the policies and namespaces that a gateway on Kubernetes serves. Those of other scopes may share its
            `home`, and must not see its queues.
        is_standalone: whether this is `serve`. A job's id then names no service, and `home` has a queue for the jobs
            whose service is unknown.
        is_standby: whether to answer calls but start no work, because a predecessor or successor does that.
        outage_seconds: how long all jobs of a lane may fail before their failures become final.
        has_final_errors: whether a server's error is the result at once, unless it is 429, 502 or 503.
        has_api_keys: whether Envoy authenticates the tenants.
        operators: who may list and control all jobs if it does not.
        allows_volatile_redis: whether to accept jobs although a crash of Redis would lose them.
        kept_headers: the request headers to store even if they look like credentials.
        model_field_routes: the profiles' routes that name their model in a field of their own.
        webhook_urls: the URLs below which a webhook may be.
        state_dir: the folder of the private Redis, which also holds large bodies; empty with a shared Redis.
        api_socket: where this process listens for Envoy.
        envoy_socket: where Envoy listens for the forwarder.
        services_url: where the picker reports its services.
    """

    settings: Settings = field(default_factory=Settings)
    home: str = ""
    scope: tuple[str, ...] = ()
    is_standalone: bool = False
    is_standby: bool = False
    outage_seconds: float = 21_600.0
    has_final_errors: bool = False
    has_api_keys: bool = False
    operators: Operators = Operators.NONE
    allows_volatile_redis: bool = False
    keep_seconds: float = 86_400.0
    max_backlog: int = 100_000
    kept_headers: tuple[str, ...] = ()
    model_field_routes: tuple[Route, ...] = ()
    webhook_urls: tuple[str, ...] = ()
    webhook_secret: bytes = b""
    state_dir: str = ""
    api_socket: str = ""
    envoy_socket: str = ""
    services_url: str = ""
