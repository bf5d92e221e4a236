"""Finds out whether the work behind a 2xx response was done, and waits for it if it is a task."""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus
from typing import NamedTuple

from trimtab_gateway.engines.readers.parsing import read_object
from trimtab_gateway.follow_ups.names import id_keys
from trimtab_gateway.jobs.formats import MAX_SUMMARY_CHARACTERS, StoredResponse
from trimtab_gateway.profiles.outcome import OutcomeRules, WorkState
from trimtab_gateway.request.job_check import END_STEP, POLL_STEP, JobCheck

POLL_SHARE = 0.05
"""The pause between polls, as a part of the task's age. The slot may idle for that long after the task."""
MIN_POLL_SECONDS = 0.1
"""Bounds the polls of a new task."""
MAX_POLL_SECONDS = 2.0
"""Bounds the time until the end of a long task is noticed."""
POLL_TIMEOUT_SECONDS = 10.0
"""A poll is repeated after this long. With the pause, it must be below `engines.tasks.JOB_SECONDS`."""
UNKNOWN_SECONDS = 2.0
"""A task is lost once its server has denied it for this long. Less repeats those that a server lists late."""
UNREADABLE_SECONDS = 45.0
"""The same while its polls fail. Less repeats a task after a brief network fault, and more delays it after a crash."""
SILENT_SECONDS = 3600.0
"""The same while they time out, unless the service has a timeout. The task itself may be blocking its server."""

type Get = Callable[[str, str], Awaitable[StoredResponse | None]]
"""Gets a path with a job header. Returns None unless the task's server has answered, and may raise `TimeoutError`."""

log = logging.getLogger("gateway")


class WorkFailure(NamedTuple):
    """Why accepted work was not done.

    Attributes:
        state: `ABSENT` if the task is lost.
        detail: the server's own words. They may quote the request, so they must not be logged.
    """

    state: WorkState
    reason: str
    detail: str = ""

    @property
    def message(self) -> str:
        """The job's error."""
        return f"{self.reason}: {self.detail}"[:MAX_SUMMARY_CHARACTERS] if self.detail else self.reason


class _NoStatus(Exception):
    """A poll did not show the task, which is lost if that goes on for `grace_seconds`."""

    def __init__(self, reason: str, grace_seconds: float) -> None:
        super().__init__(reason)
        self.grace_seconds = grace_seconds


async def await_completion(check: JobCheck, body: bytes, get: Get) -> WorkFailure | None:
    """Wait until the work behind a response has ended, and return its failure if it has one."""
    rules = check.rules
    if rules is None:
        return None
    document = read_object(body)
    task_id = rules.read_task_id(document)
    if not task_id:
        if rules.path:  # some servers do the work of OpenAI's task routes before they answer
            log.warning("jobs: a response of %s has no id for %s, so its job ends now", check.engine, rules.path)
        return _read_failure(rules, document)
    poller = _TaskPoller(check, rules, task_id, get)
    failure = _read_failure(rules, document, task_id) or await poller.wait()
    await poller.free_slot()
    return failure


def _read_failure(rules: OutcomeRules, document: object, task_id: str = "") -> WorkFailure | None:
    """Return the failure that a response or a status page shows, if any."""
    state = rules.read_state(document, task_id)
    if state not in (WorkState.FAILED, WorkState.CANCELLED):
        return None
    reason = "the work failed on the server" if state is WorkState.FAILED else "the work was cancelled on the server"
    return WorkFailure(state, reason, rules.read_error(document, task_id))


class _TaskPoller:
    """Follows one task on the engine that has accepted it."""

    def __init__(self, check: JobCheck, rules: OutcomeRules, task_id: str, get: Get) -> None:
        self._rules = rules
        self._silent_seconds = check.timeout_seconds or SILENT_SECONDS
        self._id = task_id
        self._key_and_engine = f"{id_keys([task_id])[0]} {check.engine}"
        self._get = get

    async def wait(self) -> WorkFailure | None:
        """Poll until the task has ended or is lost."""
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        lost_at: dict[float, float] = {}  # by grace period, so that one error after a long silence ends nothing
        while True:
            pause_seconds = POLL_SHARE * (loop.time() - started_at)
            await asyncio.sleep(min(max(pause_seconds, MIN_POLL_SECONDS), MAX_POLL_SECONDS))
            asked_at = loop.time()
            try:
                status = await self._read_final_status()
            except _NoStatus as error:
                if loop.time() >= lost_at.setdefault(error.grace_seconds, asked_at + error.grace_seconds):
                    return WorkFailure(WorkState.ABSENT, f"the task is lost: {error}")
                continue
            if status is not None:
                return _read_failure(self._rules, status, self._id)
            lost_at.clear()

    async def free_slot(self) -> None:
        """Tell the picker that the task has ended."""
        with suppress(TimeoutError):  # the slot then expires
            await self._get(self._rules.status_path(self._id), f"{END_STEP} {self._key_and_engine}")

    async def _read_final_status(self) -> object | None:
        """Return the status page if the task has ended, and None if it goes on. May raise `_NoStatus`."""
        rules = self._rules
        is_queued = await self._is_queued()  # first, or a task that ends between the two would be on neither page
        response = await self._poll(rules.status_path(self._id))
        document = read_object(response.body) if response.is_success else {}
        state = rules.read_state(document, self._id)
        if state is WorkState.SUCCEEDED:
            return document
        if is_queued or state is WorkState.UNFINISHED:  # a failure may be that of an earlier run with the same id
            return None
        if state is not WorkState.ABSENT:
            return document
        if is_queued is None:
            raise _NoStatus(f"{rules.queue_path} answered with an error", UNREADABLE_SECONDS)
        if response.status in (HTTPStatus.NOT_FOUND, HTTPStatus.GONE) or (response.is_success and rules.queue_path):
            raise _NoStatus(f"{rules.path} does not know it, so its server may have restarted", UNKNOWN_SECONDS)
        raise _NoStatus(f"{rules.path} answered {response.status} without {rules.field}", UNREADABLE_SECONDS)

    async def _is_queued(self) -> bool | None:
        """Return whether the server lists the task as unfinished; None if it answers with an error."""
        if not self._rules.queue_path:
            return False
        response = await self._poll(self._rules.queue_path)
        if not response.is_success:
            return None
        return bool(re.search(rf"(?<![\w-]){re.escape(self._id)}(?![\w-])", response.body.decode(errors="replace")))

    async def _poll(self, path: str) -> StoredResponse:
        """Return the server's response to a GET, or raise `_NoStatus`."""
        try:
            response = await self._get(path, f"{POLL_STEP} {self._key_and_engine}")
        except TimeoutError:
            raise _NoStatus("its server did not answer in time", self._silent_seconds) from None
        if response is None:
            raise _NoStatus("its server is unreachable", UNREADABLE_SECONDS)
        return response
