"""Write the concurrency limit to an existing BullMQ queue (`concurrency.output`).

BullMQ's global concurrency is the field `concurrency` of the queue's meta hash, which `Queue.setGlobalConcurrency` also
sets. Workers read it with each fetch, so an idle one sees a raise within its `drainDelay` (5 s by default).
"""

import re
from collections.abc import Collection
from typing import Any

import redis as redis_py

from trimtab_common.policy.base import Output
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.clients.bullmq import SYSTEM, output_of, queue_name
from trimtab_controller.clients.external_redis import ExternalClients
from trimtab_controller.clients.redis import redis_errors
from trimtab_controller.model.outcome import Outcome, Result

OUTPUT = "output"
FIELD = "concurrency"
MIN_BULLMQ_VERSION = (5, 9)
"""The first version of BullMQ that reads the global concurrency."""


def output_system(policy: LoadPolicy) -> str:
    """Return the name of the external queue system that gets the policy's limit; empty if there is none."""
    return "" if output_of(policy) is None else SYSTEM


class OutputWriter:
    """Writes limits to external queues."""

    def __init__(self, settings: Settings, redis: redis_py.Redis) -> None:
        self._clients = ExternalClients(SYSTEM, settings, redis)

    def write(self, policy: LoadPolicy, limit: int) -> list[Outcome]:
        """Set the limit of the policy's external queue, unless it already has that value, and return the outcome.

        Raises:
            DependencyError: the queue's system did not do it.
        """
        output = output_of(policy)
        if output is None:
            return []
        result, detail = write_limit(self._clients.get(output), output, limit)
        return [Outcome(policy.key, OUTPUT, result, f"{SYSTEM}: {detail}")]

    def release(self, output: Output, own_limits: Collection[int], default_limit: int) -> tuple[Result, str]:
        """Raise a queue's limit to the default if it is still one of `own_limits`; return the result and a description.

        Raises:
            DependencyError: the queue's system did not do it.
        """
        client = self._clients.get(output)
        with redis_errors():
            current = client.hget(f"{queue_name(output)}:meta", FIELD)
        if current not in {str(limit) for limit in own_limits if limit < default_limit}:
            return Result.UNCHANGED, f"{queue_name(output)}: concurrency stays {current!s:.20}"
        return write_limit(client, output, default_limit)

    def close(self) -> None:
        """Close the cached Redis clients. A later write reconnects."""
        self._clients.close()


def write_limit(client: redis_py.Redis, output: Output, limit: int) -> tuple[Result, str]:
    """Set a BullMQ queue's global concurrency unless it already has that value; return the result and a description.

    Raises:
        DependencyError: Redis did not do it.
    """
    queue = queue_name(output)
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
