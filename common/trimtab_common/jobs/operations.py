"""Lists, retries, cancels and erases the jobs of several queues, for a caller who covers some or all tenants."""

import asyncio
import base64
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Any, NamedTuple

from trimtab.queue.protocol import MAX_BATCH
from trimtab_common.jobs.index import TIME_DIGITS, JobIndex, Row, in_groups
from trimtab_common.jobs.summary import ENDED_STATES, PENDING_STATES, STATES, batch_of, public_id

DEFAULT_PAGE_JOBS = 100
MAX_PAGE_JOBS = 1000
MAX_ROUNDS = 4
"""Reads of the index for one page. With more, fewer pages are short while outdated entries are being removed."""
_NEWEST = "~"
_PUBLIC_ID = re.compile(r"(job_[0-9a-f]{32}|batch_[0-9a-z]+\.[0-9]+)(?:\.([^.]+)\.(.+))?")


class BadSelection(ValueError):
    """A filter or a cursor is invalid."""


class Action(StrEnum):
    """What an operator can do to a job. The value is its name in a report."""

    RETRY = "retried"
    CANCEL = "cancelled"
    ERASE = "deleted"


STATES_FOR = {Action.RETRY: ("failed",), Action.CANCEL: PENDING_STATES, Action.ERASE: ENDED_STATES}


@dataclass(frozen=True, slots=True)
class JobFilter:
    """Selects the jobs that match all of its fields. None matches anything."""

    states: tuple[str, ...] = STATES
    service: str | None = None
    tenant: str | None = None
    batch: str | None = None


class JobRef(NamedTuple):
    """Where a job is stored."""

    policy: str
    queue_id: str


class Page(NamedTuple):
    """Jobs with their policies, newest first, and the cursor of the next page if there may be one."""

    rows: list[tuple[str, Row]]
    next_cursor: str | None


def parse_states(values: Iterable[str]) -> tuple[str, ...]:
    """Parse lists of states, such as `failed, expired`. No list means all. May raise `BadSelection`."""
    words = [word for value in values for word in value.lower().replace(",", " ").split() or [""]]
    states = ["cancelled" if word == "canceled" else word for word in words]
    if unknown := [state for state in states if state not in STATES]:
        raise BadSelection(f"invalid status {unknown[0]!r}; expected {', '.join(STATES)}")
    return tuple(dict.fromkeys(states)) or STATES


class JobOperations:
    """One caller's view of the jobs.

    Args:
        indexes: by policy.
        standalone: the policies of `trimtab serve`, whose jobs' ids do not name them.
        owners: the tenants whose jobs the caller covers, or None for all.
        before_discard: called with a policy and the ids whose outcomes a retry or an erasure is about to discard.
    """

    def __init__(
        self,
        indexes: Mapping[str, JobIndex],
        standalone: Collection[str],
        owners: Collection[str] | None = None,
        before_discard: Callable[[str, list[str]], Awaitable[None]] | None = None,
    ) -> None:
        self._indexes = indexes
        self._standalone = standalone
        self._owners = owners
        self._before_discard = before_discard

    def select_policies(self, service: str | None) -> list[str]:
        """Return the policies that a name selects, with or without its namespace. May raise `BadSelection`."""
        policies = [policy for policy in self._indexes if service in (None, policy, policy.partition("/")[2])]
        if service is not None and not policies:
            raise BadSelection(f"no service named {service!r} has a job queue; a list of jobs shows their services")
        return sorted(policies)

    def _covers(self, owner: str, tenant: str | None) -> bool:
        """Return whether an owner's jobs are both the caller's to see, and those of the tenant that it asked for."""
        return tenant in (None, owner) and (self._owners is None or owner in self._owners)

    def public_id(self, job: JobRef) -> str:
        """Return the id by which clients know a job."""
        return public_id(job.queue_id, job.policy, is_standalone=job.policy in self._standalone)

    def describe(self, policy: str, row: Row) -> dict[str, Any]:
        """Describe a listed job as JSON."""
        about = {"service": policy, "tenant": row.owner or None, "batch": batch_of(row.queue_id)}
        return {"id": self.public_id(JobRef(policy, row.queue_id)), **row.summary._asdict(), **about}

    async def find(self, job_id: str, tenant: str | None = None) -> dict[JobRef, str]:
        """Return the jobs with a public id, and their owners. Tenants that use one Idempotency-Key get the same id."""
        match = _PUBLIC_ID.fullmatch(job_id.strip().lower())
        if match is None:
            return {}
        named = [f"{match[2]}/{match[3]}"] if match[2] else self._standalone
        policies = [policy for policy in self._indexes if policy in named]
        owners = self._owners if tenant is None else [tenant]
        replies = await asyncio.gather(*(self._indexes[policy].find(match[1], owners) for policy in policies))
        return {
            JobRef(policy, queue_id): owner
            for policy, owner_by_id in zip(policies, replies, strict=True)
            for queue_id, owner in owner_by_id.items()
            if self._covers(owner, tenant)
        }

    async def read_page(self, selection: JobFilter, limit: int, after: str | None = None) -> Page:
        """Return up to `limit` jobs, in a time that does not depend on how many are stored."""
        before = _decode_cursor(after) if after else _NEWEST
        sources = await self._find_sources(selection)
        rows: list[tuple[str, Row]] = []
        for round_number in range(MAX_ROUNDS):
            count = max(limit + 1, MAX_BATCH if round_number else 0)
            candidates = await self._read_candidates(sources, selection.states, before, count)
            rows += await self._read_matches(candidates, selection.states)
            if len(rows) > limit:
                return Page(rows[:limit], _encode_cursor(rows[limit - 1][1].cursor))
            if len(candidates) < count:
                return Page(rows, None)
            before = candidates[-1][0]
        return Page(rows, _encode_cursor(before))

    async def read_recent_failures(self, limit: int) -> list[tuple[str, Row]]:
        """Return up to `limit` failed jobs, the latest end first.

        The index knows the order of only some ends, so the failures that were submitted last are candidates too.
        """
        rows, next_cursor = await self.read_page(JobFilter(states=("failed",)), limit)
        if next_cursor is not None:
            for policy, index in self._indexes.items():
                rows += [(policy, row) for row in await index.read_last_failed(limit) if self._covers(row.owner, None)]
        by_job = {JobRef(policy, row.queue_id): (policy, row) for policy, row in rows}
        return sorted(by_job.values(), key=_order_of_end, reverse=True)[:limit]

    async def _find_sources(self, selection: JobFilter) -> list[tuple[str, str]]:
        """Return the policies and scopes of the index that hold the selected jobs, and only those of the caller."""
        policies = self.select_policies(selection.service)
        if selection.batch is not None:
            owner_by_policy = {each: await self._indexes[each].find_batch_owner(selection.batch) for each in policies}
            return [
                (policy, f"batch={selection.batch}")
                for policy, owner in owner_by_policy.items()
                if owner is not None and self._covers(owner, selection.tenant)
            ]
        owners = self._owners if selection.tenant is None else [selection.tenant]
        scopes = ["all"] if owners is None else [f"tenant={owner}" for owner in owners if self._covers(owner, None)]
        return [(policy, scope) for policy in policies for scope in scopes]

    async def _read_candidates(
        self, sources: Sequence[tuple[str, str]], states: Sequence[str], before: str, count: int
    ) -> list[tuple[str, str]]:
        """Return the newest cursors of all sources, each with its policy."""
        candidates: list[tuple[str, str]] = []
        for policy, scope in sources:
            cursors = await self._indexes[policy].read_cursors(scope, states, before, count)
            candidates += ((cursor, policy) for cursor in cursors)
        return sorted(candidates, reverse=True)[:count]

    async def _read_matches(self, candidates: list[tuple[str, str]], states: Sequence[str]) -> list[tuple[str, Row]]:
        """Return the candidates that are in one of these states now, newest first."""
        ids_by_policy = _group(JobRef(policy, cursor[TIME_DIGITS:]) for cursor, policy in candidates)
        rows = [
            (policy, row)
            for policy, ids in ids_by_policy.items()
            for row in await self._indexes[policy].read_rows(ids)
            if row.summary.status in states
        ]
        return sorted(rows, key=lambda each: each[1].cursor, reverse=True)

    async def scan(self, selection: JobFilter, after: str | None = None) -> AsyncIterator[tuple[str, Row]]:
        """Yield all selected jobs, newest first. Those submitted meanwhile are not among them."""
        while True:
            rows, after = await self.read_page(selection, MAX_BATCH - 1, after)
            for row in rows:
                yield row
            if after is None:
                return

    async def apply_to_all(self, action: Action, selection: JobFilter) -> dict[str, int]:
        """Apply an action to the selected jobs in a suitable state. Return how many it changed and skipped."""
        states = tuple(state for state in selection.states if state in STATES_FOR[action])
        if not states:
            raise BadSelection(f"only {' or '.join(STATES_FOR[action])} jobs can be {action}")
        jobs = [JobRef(policy, row.queue_id) async for policy, row in self.scan(replace(selection, states=states))]
        if action is Action.RETRY:  # cancelling goes from the newest, or each cancellation would start the next job
            jobs.reverse()
        changed = await self.apply(action, jobs)
        return {action.value: changed, "skipped": len(jobs) - changed}

    async def apply(self, action: Action, jobs: Iterable[JobRef]) -> int:
        """Apply an action to jobs that `find` or `scan` has returned, and return how many it changed.

        A batch's line can only be cancelled, because its outcome is part of the batch's files.
        """
        changed = 0
        eligible = (job for job in jobs if action is Action.CANCEL or not batch_of(job.queue_id))
        for policy, ids in _group(eligible).items():
            index = self._indexes[policy]
            queue = index.queue
            calls = {Action.RETRY: queue.requeue, Action.CANCEL: queue.cancel_many, Action.ERASE: queue.delete_many}
            for group in in_groups(ids):
                if self._before_discard and action is not Action.CANCEL:
                    await self._before_discard(policy, group)
                changed += await calls[action](group)
                await index.refresh(each for each in group if not batch_of(each))  # a batch records its own lines
        return changed


def _order_of_end(job: tuple[str, Row]) -> tuple[float, str]:
    """Return a key that sorts jobs by their end, and then by their submission."""
    _, row = job
    return row.summary.finished_at or 0.0, row.cursor


def _group(jobs: Iterable[JobRef]) -> dict[str, list[str]]:
    """Return the jobs' ids by policy."""
    ids_by_policy = defaultdict(list)
    for job in jobs:
        ids_by_policy[job.policy].append(job.queue_id)
    return ids_by_policy


def _encode_cursor(cursor: str) -> str:
    """Return a cursor in a form that needs no quoting in a URL or a shell."""
    return base64.urlsafe_b64encode(cursor.encode()).decode().rstrip("=")


def _decode_cursor(text: str) -> str:
    """Undo `_encode_cursor`. May raise `BadSelection`."""
    with suppress(ValueError):
        cursor = base64.urlsafe_b64decode(f"{text.strip()}==").decode()
        if len(cursor) > TIME_DIGITS and cursor[:TIME_DIGITS].isdecimal():
            return cursor
    raise BadSelection("invalid cursor; expected the `next_cursor` of the previous page")
