"""Makes the stored webhook calls. Each receiver has a lane in their queue, so one that hangs delays no other."""

import asyncio
import base64
import hmac
import logging
import re
from collections import Counter
from functools import partial
from hashlib import sha256
from http import HTTPStatus

import aiohttp

from trimtab._clock import SYSTEM_CLOCK
from trimtab._outage_log import OutageLog
from trimtab.errors import QueueError
from trimtab.queue import AsyncRequestQueue, Job, Reject, Retry
from trimtab_gateway.jobs.formats import StoredRequest
from trimtab_gateway.jobs.loops import repeat
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.webhooks.urls import is_allowed, parse_url

RETRY_DELAYS_SECONDS = (1, 5, 30, 120, 600, 1800, 7200, 18_000, 36_000)
"""They add up to 18 hours, so the result still exists at the last attempt."""
TIMEOUT_SECONDS = 15
"""Time for one call. A longer one allows slower receivers, and lets one that hangs hold a connection for longer."""
CALLS_PER_RECEIVER = 100
"""The open calls to one receiver. More deliver a burst sooner, and may overload it."""
MAX_CALLS = 500
"""The open calls to all receivers. More tolerate more receivers that hang, and take more file descriptors."""
_SEGMENT_WITH_ID = re.compile(r"(?<=/)[^/0-9]*[0-9][^/]*")

log = logging.getLogger("gateway")


def sign(secret: bytes, message_id: str, timestamp: str, body: bytes) -> str:
    """Return the value of the header `webhook-signature`."""
    digest = hmac.digest(secret, f"{message_id}.{timestamp}.".encode() + body, "sha256")
    return f"v1,{base64.b64encode(digest).decode()}"


def receiver_of(text: str) -> str:
    """Return the lane for a URL. The query and the ids in the path are left out, as they may differ for each job."""
    url = parse_url(text)
    return sha256(f"{url.origin()}{_SEGMENT_WITH_ID.sub('', url.raw_path)}".encode()).hexdigest()[:16]


class Sender:
    """Works off one queue of calls."""

    def __init__(self, options: JobOptions, queue: AsyncRequestQueue) -> None:
        self._options = options
        self._queue = queue
        self._open_calls: Counter[str] = Counter()
        self._tasks = asyncio.TaskGroup()
        self._failure_log = OutageLog(log)

    async def run(self, stop: asyncio.Event) -> None:
        """Make calls until stopped, and then finish the open ones."""
        session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=MAX_CALLS),
            timeout=aiohttp.ClientTimeout(total=TIMEOUT_SECONDS),
            cookie_jar=aiohttp.DummyCookieJar(),
        )
        async with self._queue, session, self._tasks:
            loop = self._tasks.create_task(repeat("take webhooks from Redis", partial(self._start_calls, session)))
            await stop.wait()
            loop.cancel()

    async def _start_calls(self, session: aiohttp.ClientSession) -> bool:
        """Start each receiver's newest calls, so that its retries go last. Return whether any has started."""
        backlog = await self._queue.lanes.read()
        has_started = False
        for lane in backlog.lanes:
            count = min(
                lane.queued, CALLS_PER_RECEIVER - self._open_calls[lane.name], MAX_CALLS - self._open_calls.total()
            )
            if count <= 0:
                continue
            for job in await self._queue.take_from(lane.name, count, rank=lane.queued - count):
                self._open_calls[lane.name] += 1
                self._tasks.create_task(self._attempt(session, job, lane.name))
                has_started = True
        if backlog.unfinished and not has_started:
            await self._queue.step([], 0)  # requeues the calls whose delay or lease has ended
            if ids := await self._queue.lanes.find_unassigned(0, CALLS_PER_RECEIVER):  # as stored up to 0.7.0
                await self._queue.lanes.assign(dict.fromkeys(ids, "unknown"))
        return has_started

    async def _attempt(self, session: aiohttp.ClientSession, job: Job, lane: str) -> None:
        """Make one call, and store its outcome."""
        try:
            try:
                await self._call(session, job)
            except (Retry, Reject) as error:
                self._failure_log.attempt_failed("jobs: attempt %d of %s failed: %s", job.attempt, job.id, error)
                delay_seconds = RETRY_DELAYS_SECONDS[min(job.attempt, len(RETRY_DELAYS_SECONDS)) - 1]
                await self._queue.fail(job, str(error), retry=isinstance(error, Retry), after_seconds=delay_seconds)
            else:
                self._failure_log.reset()
                await self._queue.complete(job)
        except QueueError as error:
            log.warning("jobs: the outcome of %s was not stored, so the call may be repeated: %s", job.id, error)
        finally:
            self._open_calls -= Counter([lane])

    async def _call(self, session: aiohttp.ClientSession, job: Job) -> None:
        """Raise `Retry` or `Reject` unless the receiver answers 2xx. A redirect is not followed."""
        try:
            call = StoredRequest.unpack(job.payload)
            url = parse_url(call.target)
            if not is_allowed(url, self._options.webhook_urls):
                raise Reject("the webhook is no longer below a URL of --jobs-webhook-urls")
            timestamp = str(int(SYSTEM_CLOCK.time()))
            headers = {
                "Content-Type": "application/json",
                "webhook-id": job.id,
                "webhook-timestamp": timestamp,
                "webhook-signature": sign(self._options.webhook_secret, job.id, timestamp, call.body),
            }
            async with session.post(url, data=call.body, headers=headers, allow_redirects=False) as response:
                status = response.status
        except (aiohttp.ClientError, OSError, ValueError) as error:  # the text may hold the URL's query
            raise Retry(f"the webhook could not be called: {type(error).__name__}") from None
        if status == HTTPStatus.GONE:
            raise Reject(f"the webhook at {url.host} answered 410, so it is not called again")
        if not HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
            raise Retry(f"the webhook at {url.host} answered {status}")
