"""The Redis clients and key names of BullMQ queues (`concurrency.output`)."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import redis as redis_py

from trimtab_common.decoding import decode_text
from trimtab_common.errors import ConfigError, Denied, Rejected
from trimtab_common.policy.base import Output
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.clients.redis import connect

SYSTEM = "BullMQ"


def output_of(policy: LoadPolicy) -> Output | None:
    """Return the external queue that gets a policy's limit, if it has one."""
    concurrency = policy.spec.concurrency
    return None if concurrency is None else concurrency.output


def queue_name(output: Output) -> str:
    """Return the name with which all keys of a queue begin."""
    return f"{output.prefix}:{output.queue}"


@dataclass(slots=True)
class BullMqClients:
    """One client for each Redis URL that a queue names."""

    settings: Settings
    default: redis_py.Redis
    _clients: dict[str, redis_py.Redis] = field(default_factory=dict)

    def get(self, output: Output) -> redis_py.Redis:
        """Return a cached client for the queue's Redis, or the controller's own client if it names none.

        Raises:
            DependencyError: the URL cannot be read, or is invalid.
        """
        url = _url(output)
        if not url:
            return self.default
        client = self._clients.get(url)
        if client is None:
            options: dict[str, Any] = {"redis_url": url, "redis_password_file": ""}
            if not urlsplit(url).scheme.startswith("rediss"):
                options["redis_ca_file"] = ""
            try:
                client = self._clients[url] = connect(replace(self.settings, **options))
            except ConfigError as error:
                raise Rejected(SYSTEM, f"{output.urlFile or 'url'}: no URL of a Redis") from error
        return client

    def close(self) -> None:
        """Close the cached clients. A later call reconnects."""
        while self._clients:
            self._clients.popitem()[1].close()


def _url(output: Output) -> str:
    """Return the output's Redis URL, reading it from `urlFile` if that is set; empty if it has none."""
    if output.urlFile is None:
        return output.url or ""
    try:
        return decode_text(Path(output.urlFile).read_bytes()).strip()
    except (OSError, UnicodeDecodeError) as error:
        raise Denied(SYSTEM, f"urlFile {output.urlFile}: {error}") from error
