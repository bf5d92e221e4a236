"""Lists, retries, cancels and erases HTTP jobs for `trimtab queue`, with the code behind the gateway's API."""

import argparse
import asyncio
import json
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from trimtab.contract import JOBS_QUEUE
from trimtab_common.errors import ConfigError
from trimtab_common.jobs.operations import (
    DEFAULT_PAGE_JOBS,
    STATES_FOR,
    Action,
    BadSelection,
    JobFilter,
    JobOperations,
    JobRef,
    parse_states,
)
from trimtab_common.terminal import print_safe
from trimtab_controller.clients.redis import redis_errors
from trimtab_controller.commands.queue.queues import QueueName, Queues
from trimtab_controller.commands.queue.text import format_jobs, one_line

ACTIONS = {"retry": Action.RETRY, "cancel": Action.CANCEL, "delete": Action.ERASE}
"""By the name of the option."""


def run(queues: Queues, names: Sequence[QueueName], arguments: argparse.Namespace) -> int:
    """Do what the arguments ask with the jobs in these queues, and return the exit code."""
    if names and all(name.queue != JOBS_QUEUE for name in names):
        raise ConfigError("only HTTP jobs have a list; for a workers' queue, use --dead-letters, --requeue or --purge")
    try:
        with redis_errors():
            return asyncio.run(_run(queues, names, arguments))
    except BadSelection as error:
        raise ConfigError(str(error)) from error


def requeue(queues: Queues, name: QueueName, ids: Sequence[str]) -> int:
    """Retry the dead letters of a queue of HTTP jobs, and return how many."""

    async def retry() -> int:
        """Keep the index up to date, which the queue alone would not."""
        async with _open(queues, [name]) as operations:
            return await operations.apply(Action.RETRY, (JobRef(name.policy, each) for each in ids))

    with redis_errors():
        return asyncio.run(retry())


@asynccontextmanager
async def _open(queues: Queues, names: Sequence[QueueName]) -> AsyncIterator[JobOperations]:
    """Yield a view of all tenants' jobs."""
    async with AsyncExitStack() as closing:
        indexes = {name.policy: queues.open_index(name, closing) for name in names if name.queue == JOBS_QUEUE}
        yield JobOperations(indexes, [policy for policy in indexes if queues.find_home(policy)])


async def _run(queues: Queues, names: Sequence[QueueName], arguments: argparse.Namespace) -> int:
    """List the jobs, or apply an action."""
    selection = JobFilter(parse_states(arguments.status or ()), tenant=arguments.tenant, batch=arguments.batch)
    async with _open(queues, names) as operations:
        for option, action in ACTIONS.items():
            if (ids := getattr(arguments, option)) is not None:
                return await _apply(operations, action, ids, selection, as_json=arguments.output == "json")
        await _list(operations, selection, arguments)
    return 0


async def _list(operations: JobOperations, selection: JobFilter, arguments: argparse.Namespace) -> None:
    """Print a page of jobs, or all of them."""
    if arguments.all:
        rows = [row async for row in operations.scan(selection, arguments.after)]
        cursor = None
    else:
        rows, cursor = await operations.read_page(selection, arguments.limit or DEFAULT_PAGE_JOBS, arguments.after)
    jobs = [operations.describe(*row) for row in rows]
    if arguments.output == "json":
        print_safe(json.dumps({"jobs": jobs, "next_cursor": cursor}, indent=2))
        return
    print_safe(format_jobs(jobs) if jobs else "no jobs")
    if cursor:
        print_safe(f"there are more; add --all, or --after {cursor}")


async def _apply(
    operations: JobOperations, action: Action, ids: Sequence[str], selection: JobFilter, *, as_json: bool
) -> int:
    """Apply an action to the named jobs, or else the selected ones. Return 1 if a named job was left unchanged."""
    report: dict[str, Any]
    if ids:
        jobs = {job_id: await _find(operations, job_id, selection.tenant) for job_id in ids}
        unchanged = [job_id for job_id, refs in jobs.items() if not await operations.apply(action, refs)]
        report = {action.value: len(jobs) - len(unchanged), "skipped": len(unchanged)}
        for job_id in unchanged:
            print_safe(f"trimtab: {one_line(job_id)} {'was skipped' if jobs[job_id] else 'is unknown'}", sys.stderr)
    else:
        report = await operations.apply_to_all(action, selection)
    text = f"{action} {report[action]:,} job{'' if report[action] == 1 else 's'}"
    if report["skipped"]:
        kind = "jobs" if action is Action.CANCEL else "jobs that are still stored, and not part of a batch,"
        text += f"; skipped {report['skipped']:,}: only {' or '.join(STATES_FOR[action])} {kind} can be {action}"
    print_safe(json.dumps(report, indent=2) if as_json else text)
    return int(bool(ids and report["skipped"]))


async def _find(operations: JobOperations, text: str, tenant: str | None) -> list[JobRef]:
    """Find a job by its id, its URL, or `ID@TENANT` as in the log. Raise `BadSelection` if several tenants have it."""
    job_id, _, owner = text.partition("@")
    job_id = job_id.removesuffix("/result").rpartition("/")[2]
    jobs = await operations.find(job_id, tenant or owner or None)
    if len(set(jobs.values())) > 1:
        raise BadSelection(f"several tenants have a job {job_id}; add --tenant")
    return list(jobs)
