"""Reads the queues, batches, failures and storage for the picker's dashboard and metrics."""

import logging
import shlex
from collections.abc import Collection, Iterable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from redis import RedisError

from trimtab.contract import JOBS_QUEUE
from trimtab.errors import QueueError
from trimtab_common.jobs.operations import MAX_PAGE_JOBS, JobFilter, JobOperations
from trimtab_common.jobs.records import UnknownFormat
from trimtab_common.jobs.summary import ENDED_STATES
from trimtab_common.queue_summary import QueueMeter, QueueSummary
from trimtab_common.settings import Settings
from trimtab_gateway.jobs.batches.store import BatchStore
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.storage.orphans import Orphans
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.runtime.redis_errors import explain_error

MAX_FAILURES = 10
"""The failed jobs of each service on the dashboard. More make each reading slower."""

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

    async def read(self, policies: Iterable[str], tenant: str | None = None) -> dict[str, Any]:
        """Describe all jobs of these policies and of the busy orphans, or one tenant's. May raise `QueueError`."""
        try:
            if tenant is not None:
                return await self._read_tenant(sorted({*policies, *self._orphans.busy}), tenant)
            stored = set(await self._storage.list_queues())
            served = {*policies, *(stored & {self._options.home})}
            if self._may_expose_tenants and stored:
                await self._warn_of_tenants(stored)
            await self._orphans.update(stored - served)
            return await self._read(sorted(served | self._orphans.busy))
        except (RedisError, UnknownFormat) as error:
            raise QueueError(explain_error(error) or "Redis does not answer") from error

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
        batches = await self._batches.read_progress()
        usage = await self._storage.read_usage()
        return {
            "queues": queues,
            "failures": await self._read_failures(policies, self._owners),
            "failures_command": _build_failures_command(self._options),
            "batches": [batch for batch in batches if self._owners is None or not batch["tenant"]],
            "storage": {**asdict(usage), "full_reason": usage.full_reason},
        }

    async def _read_tenant(self, policies: list[str], tenant: str) -> dict[str, Any]:
        """Take a reading that has no figure and no text of another tenant's jobs."""
        owners = [tenant] if self._owners is None else []
        queues = [await self._summarize_tenant(policy, tenant) for policy in policies if owners]
        return {
            "queues": list(map(asdict, queues)),
            "failures": await self._read_failures(policies, owners),
            "batches": [batch for batch in await self._batches.read_progress() if batch["tenant"] in owners],
            "storage": {"full_reason": (await self._storage.read_usage()).full_reason},
        }

    async def _summarize_tenant(self, policy: str, tenant: str) -> QueueSummary:
        """Count a tenant's jobs in one queue. The reason for a pause may name others' models, so it is left out."""
        index = self._storage.index(policy)
        seen = await index.queue.inspect()
        jobs = await index.count_for_tenant(tenant, ("queued", *ENDED_STATES))
        running = 0
        if jobs["queued"] and seen.in_flight:  # the index lists running jobs as queued
            operations = JobOperations({policy: index}, (), [tenant])
            running = len((await operations.read_page(JobFilter(states=("running",)), MAX_PAGE_JOBS)).rows)
        backlog = max(jobs["queued"] - running, 0)
        return QueueSummary(
            policy=policy,
            queue=JOBS_QUEUE,
            backlog=backlog,
            delayed=0,
            deferred=0,
            running=running,
            dead_letters=0,
            oldest_seconds=0.0,
            paused=seen.limit == 0,
            throughput_per_second=None,
            throughput_is_estimate=False,
            seconds_left=None if jobs["queued"] else 0.0,
            ended=sum(jobs[state] for state in ENDED_STATES),
            jobs=jobs | {"queued": backlog, "running": running},
            pause_reason=seen.paused and "by an operator",
            outage="some of this service's jobs cannot run now" if seen.outage and backlog else "",
        )

    async def _read_failures(self, policies: list[str], owners: Collection[str] | None) -> list[dict[str, Any]]:
        """Describe the latest failures of each policy, so that one's displace no other's. The latest is first."""
        failures = []
        for policy in policies:
            standalone = [policy] if self._options.is_standalone else []
            operations = JobOperations({policy: self._storage.index(policy)}, standalone, owners)
            failures += [operations.describe(*row) for row in await operations.read_recent_failures(MAX_FAILURES)]
        for job in failures:
            if job["tenant"] and not self._options.is_standalone:  # any pod can read this, and errors quote inputs
                job["error"] = f"status {job['status_code']}" if job["status_code"] else "no response"
        return sorted(failures, key=lambda job: job["finished_at"] or 0.0, reverse=True)


def _build_failures_command(options: JobOptions) -> str:
    """Return the command that lists all failed jobs. A Redis URL may hold a password, so it has a placeholder."""
    command = ["trimtab", "queue", "--failed"]
    if options.state_dir:
        command += ["--state-dir", str(Path(options.state_dir).absolute())]
    elif options.settings.redis_url != Settings().redis_url:
        command += ["--redis-url", "URL"]
    return shlex.join(command)
