"""Reads the queues, batches, failures and storage for the picker's dashboard and metrics."""

import logging
import shlex
from collections.abc import Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from redis import RedisError

from trimtab.contract import JOBS_QUEUE
from trimtab.errors import QueueError
from trimtab_common.jobs.operations import JobFilter, JobOperations
from trimtab_common.queue_summary import QueueMeter
from trimtab_common.settings import Settings
from trimtab_gateway.jobs.batches.store import BatchStore
from trimtab_gateway.jobs.formats import UnknownFormat
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.storage.orphans import Orphans
from trimtab_gateway.jobs.storage.store import Storage

MAX_FAILURES = 10
"""The failed jobs on the dashboard. More make each reading slower."""

log = logging.getLogger("gateway")


class JobMonitor:
    """Reads Redis directly, so that the figures do not depend on the jobs process."""

    def __init__(self, options: JobOptions, storage: Storage) -> None:
        self._options = options
        self._storage = storage
        self._batches = BatchStore(storage, options.keep_seconds)
        self._orphans = Orphans(storage)
        self._meter = QueueMeter()
        self._owners = None if options.has_api_keys or options.state_dir else ("",)  # see `caller_of`
        self._may_expose_tenants = bool(options.state_dir) and not options.has_api_keys

    async def read(self, policies: Iterable[str]) -> dict[str, Any]:
        """Describe the jobs of these policies and of the busy orphans, as JSON. May raise `QueueError`."""
        try:
            stored = set(await self._storage.list_queues())
            served = {*policies, *(stored & {self._options.home})}
            if self._may_expose_tenants and stored:
                await self._warn_of_tenants(stored)
            await self._orphans.update(stored - served)
            return await self._read(sorted(served | self._orphans.busy))
        except (RedisError, UnknownFormat) as error:
            raise QueueError(str(error) or "Redis does not answer") from error

    async def _warn_of_tenants(self, policies: Iterable[str]) -> None:
        """Warn once if jobs that were submitted with API keys are now served without any."""
        indexes = {policy: self._storage.index(policy) for policy in policies}
        operations = JobOperations(indexes, indexes, self._owners)
        owners = {owner for index in indexes.values() for owner in await index.list_owners() if owner}
        tenants = [each for each in sorted(owners) if (await operations.read_page(JobFilter(tenant=each), 1)).rows]
        self._may_expose_tenants = False
        if tenants:
            log.warning(
                "jobs of the tenants %.200s are served without API keys, so any operator can read them "
                "(--jobs-operators %s); add --api-keys-file, or use another --state-dir",
                ", ".join(tenants),
                self._options.operators,
            )

    async def _read(self, policies: list[str]) -> dict[str, Any]:
        """Take one reading."""
        indexes = {policy: self._storage.index(policy) for policy in policies}
        queues = []
        for policy, index in indexes.items():
            seen = await index.queue.inspect()
            if seen.counters.arrivals or policy != self._options.home:  # that queue is no service's
                summary = self._meter.summarize(policy, JOBS_QUEUE, seen, await index.count_ended())
                queues.append({**asdict(summary), "outcomes": await index.count_outcomes()})
        operations = JobOperations(indexes, indexes if self._options.is_standalone else (), self._owners)
        failures = [operations.describe(*row) for row in await operations.read_recent_failures(MAX_FAILURES)]
        for job in failures:
            if job["tenant"] and not self._options.is_standalone:  # any pod can read this, and errors quote inputs
                job["error"] = f"status {job['status_code']}" if job["status_code"] else "no response"
        batches = await self._batches.read_progress()
        usage = await self._storage.read_usage()
        return {
            "queues": queues,
            "failures": failures,
            "failures_command": _build_failures_command(self._options),
            "batches": [batch for batch in batches if self._owners is None or not batch["tenant"]],
            "storage": {**asdict(usage), "full_reason": usage.full_reason},
        }


def _build_failures_command(options: JobOptions) -> str:
    """Return the command that lists all failed jobs. A Redis URL may hold a password, so it has a placeholder."""
    command = ["trimtab", "queue", "--failed"]
    if options.state_dir:
        command += ["--state-dir", str(Path(options.state_dir).absolute())]
    elif options.settings.redis_url != Settings().redis_url:
        command += ["--redis-url", "URL"]
    return shlex.join(command)
