"""The limit, where an existing BullMQ queue reads it (`concurrency.output` of the policy).

After the publish, and alone: a queue that does not answer costs its own time limit and nothing else. BullMQ's global concurrency is the
field `concurrency` of a queue's meta hash, which its workers read with each job they fetch. BullMQ's `Queue.setGlobalConcurrency` does the
same HSET. A worker that idles because the limit was reached sees a raise with its next fetch, at the latest after its `drainDelay` (5 s by
default).
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import redis as redis_py

from trimtab_controller.clients.redis import connect, redis_errors
from trimtab_controller.errors import ConfigError, Denied, Rejected
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.policy.base import Output
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.settings import Settings

OUTPUT = "output"
SYSTEM = "BullMQ"
FIELD = "concurrency"
READS_IT = (5, 9)
"""The first version of BullMQ that does."""


def system_of(policy: LoadPolicy) -> str:
    """Who is told the limit; empty without an output."""
    concurrency = policy.spec.concurrency
    return SYSTEM if concurrency is not None and concurrency.output is not None else ""


@dataclass(slots=True)
class OutputWriter:
    """Writes limits to queues. Keeps one client per Redis."""

    settings: Settings
    redis: redis_py.Redis
    _clients: dict[str, redis_py.Redis] = field(default_factory=dict)

    def write(self, policy: LoadPolicy, limit: int) -> list[Outcome]:
        """Make `limit` the limit of the policy's queue, unless it is so already.

        Raises:
            DependencyError: the queue's system did not do it.
        """
        output = policy.spec.concurrency.output if policy.spec.concurrency is not None else None
        if output is None:
            return []
        result, detail = write_limit(self._client(output), output, limit)
        return [Outcome(policy.key, OUTPUT, result, f"{SYSTEM}: {detail}")]

    def _client(self, output: Output) -> redis_py.Redis:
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
        """Let go of the connections; a write opens those that it needs."""
        while self._clients:
            self._clients.popitem()[1].close()


def _url(output: Output) -> str:
    if output.urlFile is None:
        return output.url or ""
    try:
        return Path(output.urlFile).read_text(encoding="utf-8").strip()
    except (OSError, UnicodeDecodeError) as error:
        raise Denied(SYSTEM, f"urlFile {output.urlFile}: {error}") from error


def write_limit(client: redis_py.Redis, output: Output, limit: int) -> tuple[Result, str]:
    """Make `limit` the queue's global concurrency, unless it is so already. 0 pauses.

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
    if version and (int(version[1]), int(version[2])) < READS_IT:
        new = f", which BullMQ {version[0]} does not read: it needs {READS_IT[0]}.{READS_IT[1]} or newer"
    return Result.DONE, f"{queue}: concurrency {before.get(FIELD, 'none')} -> {limit}{new}"
