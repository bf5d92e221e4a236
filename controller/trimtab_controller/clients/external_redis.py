"""The Redis clients of existing queues, which may be on other servers than the controller's own."""

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import redis as redis_py

from trimtab_common.decoding import decode_text
from trimtab_common.errors import ConfigError, Denied, Rejected
from trimtab_common.policy.address import is_amqp_url
from trimtab_common.policy.base import MANAGEMENT_URL_FORMAT, ExternalBroker
from trimtab_common.settings import Settings
from trimtab_controller.clients.redis import connect


@dataclass(slots=True)
class ExternalClients:
    """One client for each Redis URL that a queue names. Errors are attributed to `system`."""

    system: str
    settings: Settings
    default: redis_py.Redis
    _clients: dict[str, redis_py.Redis] = field(default_factory=dict)

    def get(self, location: ExternalBroker) -> redis_py.Redis:
        """Return a cached client for the queue's Redis, or the controller's own client if it names none.

        Raises:
            DependencyError: the URL cannot be read, or is invalid.
        """
        url = read_url(location, self.system)
        if not url:
            return self.default
        if is_amqp_url(url):
            fix = f"set `broker: rabbitmq` in a backlog, and write {MANAGEMENT_URL_FORMAT} into the file"
            raise Rejected(self.system, f"{location.urlFile or 'url'}: no URL of a Redis; for RabbitMQ, {fix}")
        client = self._clients.get(url)
        if client is None:
            options: dict[str, Any] = {"redis_url": url, "redis_password_file": ""}
            if not urlsplit(url).scheme.startswith("rediss"):
                options["redis_ca_file"] = ""
            try:
                client = self._clients[url] = connect(replace(self.settings, **options))
            except ConfigError as error:
                raise Rejected(self.system, f"{location.urlFile or 'url'}: no URL of a Redis") from error
        return client

    def close(self) -> None:
        """Close the cached clients. A later call reconnects."""
        while self._clients:
            self._clients.popitem()[1].close()


def read_url(location: ExternalBroker, system: str) -> str:
    """Return a broker's URL, reading it from `urlFile` if that is set; empty if it has none. Raises `Denied`."""
    if location.urlFile is None:
        return location.url or ""
    try:
        return decode_text(Path(location.urlFile).read_bytes()).strip()
    except OSError as error:
        why = f"{error.strerror}; mount the Secret with the URL at that path"
    except UnicodeDecodeError:  # it holds the password, so it must not become a cause
        why = "it is not UTF-8 text"
    raise Denied(system, f"urlFile {location.urlFile}: {why}")
