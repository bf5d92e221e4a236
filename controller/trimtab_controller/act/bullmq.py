"""Write the concurrency limit to an existing BullMQ queue (`concurrency.output`).

BullMQ's global concurrency is the field `concurrency` of the queue's meta hash, which `Queue.setGlobalConcurrency` also
sets. Workers read it with each fetch, so an idle one sees a raise within its `drainDelay` (5 s by default).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import redis as redis_py

from trimtab_common.errors import ConfigError, Denied, Rejected
from trimtab_common.policy.base import Output
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.clients.redis import connect, redis_errors
from trimtab_controller.model.outcome import Outcome, Result

OUTPUT = "output"
SYSTEM = "BullMQ"
FIELD = "concurrency"
MIN_BULLMQ_VERSION = (5, 9)
"""The first version of BullMQ that reads the global concurrency."""


def output_system(policy: LoadPolicy) -> str:
    """Return the name of the external queue system that gets the policy's limit; empty if there is none."""
    concurrency = policy.spec.concurrency
    return SYSTEM if concurrency is not None and concurrency.output is not None else ""


@dataclass(slots=True)
class OutputWriter:
    """Writes limits to external queues, with one client for each Redis URL."""

    settings: Settings
    redis: redis_py.Redis
    _clients: dict[str, redis_py.Redis] = field(default_factory=dict)

    def write(self, policy: LoadPolicy, limit: int) -> list[Outcome]:
        """Set the limit of the policy's external queue, unless it already has that value, and return the outcome.

        Raises:
            DependencyError: the queue's system did not do it.
        """
        output = policy.spec.concurrency.output if policy.spec.concurrency is not None else None
        if output is None:
            return []
        result, detail = write_limit(self._client(output), output, limit)
        return [Outcome(policy.key, OUTPUT, result, f"{SYSTEM}: {detail}")]

    def _client(self, output: Output) -> redis_py.Redis:
        """Return a cached client for the output's Redis, or the controller's own client if it names none."""
        url = _url(output)
        if not url:
            return self.redis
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
        """Close the cached Redis clients. A later write reconnects."""
        while self._clients:
            self._clients.popitem()[1].close()


def _url(output: Output) -> str:
    """Return the output's Redis URL, reading it from `urlFile` if that is set; empty if it has none."""
    if output.urlFile is None:
        return output.url or ""
    try:
        return Path(output.urlFile).read_text(encoding="utf-8").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise Denied(SYSTEM, f"urlFile {output.urlFile}: {error}") from error


def write_limit(client: redis_py.Redis, output: Output, limit: int) -> tuple[Result, str]:
    """Set a BullMQ queue's global concurrency unless it already has that value; return the result and a description.

    Raises:
        DependencyError: Redis did not do it.
    """
    queue = f"{output.prefix}:{output.queue}"
    meta = f"{queue}:meta"
    with redis_errors():
        before: Any = client.hgetall(meta)
        if before.get(FIELD) == str(limit):
            return Result.UNCHANGED, f"{queue}: concurrency {limit}"
        client.hset(meta, FIELD, str(limit))
    new = "" if before else ", which no BullMQ has opened yet: is the name right?"
    version = re.search(r"(\d+)\.(\d+)", before.get("version") or "")
    if version and (int(version[1]), int(version[2])) < MIN_BULLMQ_VERSION:
        needed = f"{MIN_BULLMQ_VERSION[0]}.{MIN_BULLMQ_VERSION[1]}"
        new = f", which BullMQ {version[0]} does not read: it needs {needed} or newer"
    return Result.DONE, f"{queue}: concurrency {before.get(FIELD, 'none')} -> {limit}{new}"
