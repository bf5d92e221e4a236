"""The settings that the picker passes to its jobs process."""

from __future__ import annotations

from dataclasses import dataclass, field

from trimtab_common.settings import Settings


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOptions:
    """How jobs are stored and forwarded.

    Attributes:
        settings: those of Redis and the log.
        home: the name, in the form of a policy's, under which files, batches and webhooks are stored.
        has_one_queue: whether all jobs are stored under `home`. Otherwise, each policy has its own queue.
        has_api_keys: whether Envoy authenticates the tenants.
        kept_headers: the request headers to store, in addition to the standard ones.
        webhook_urls: the URLs below which a webhook may be.
        state_dir: the folder of the private Redis, which also holds large bodies; empty with a shared Redis.
        api_socket: where this process listens for Envoy.
        envoy_socket: where Envoy listens for the forwarder.
        services_url: where the picker reports its services.
    """

    settings: Settings = field(default_factory=Settings)
    home: str = ""
    has_one_queue: bool = False
    has_api_keys: bool = False
    keep_seconds: float = 86_400.0
    max_backlog: int = 100_000
    kept_headers: tuple[str, ...] = ()
    webhook_urls: tuple[str, ...] = ()
    webhook_secret: bytes = b""
    state_dir: str = ""
    api_socket: str = ""
    envoy_socket: str = ""
    services_url: str = ""
