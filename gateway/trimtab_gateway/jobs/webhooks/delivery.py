"""Reports the end of a job or batch to a URL, as specified by Standard Webhooks (standardwebhooks.com)."""

from __future__ import annotations

import asyncio
import base64
import hmac
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from hashlib import sha256
from http import HTTPStatus
from typing import Any

import aiohttp

from trimtab._clock import SYSTEM_CLOCK
from trimtab.errors import IdReused, QueueFull
from trimtab.queue import AsyncRequestQueue, Job, Reject, Retry
from trimtab_common.jobs.summary import PENDING_STATES
from trimtab_gateway.jobs.errors import ApiError, invalid
from trimtab_gateway.jobs.formats import RESULT_HEAD_BYTES, StoredRequest, UnknownFormat, to_json
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.status import describe_job
from trimtab_gateway.jobs.storage.store import Storage
from trimtab_gateway.jobs.webhooks.urls import is_allowed, parse_url

WEBHOOK_HEADER = "x-trimtab-webhook"
QUEUE_NAME = "webhooks"
RETRY_DELAYS_SECONDS = (1, 5, 30, 120, 600, 1800, 7200, 18_000, 36_000)
"""They add up to 18 hours, so the result still exists at the last attempt."""
TIMEOUT_SECONDS = 15
"""Time for one call. A longer one allows slower receivers, and lets one that hangs hold a slot for longer."""
CONCURRENCY = 100
"""High, so that a receiver that hangs does not hold up the others at once."""
SUBSCRIPTION_SECONDS = 366 * 86_400
"""A subscription is deleted when its job ends. This removes one whose job was never stored."""


def sign(secret: bytes, message_id: str, timestamp: str, body: bytes) -> str:
    """Return the value of the header `webhook-signature`."""
    digest = hmac.digest(secret, f"{message_id}.{timestamp}.".encode() + body, "sha256")
    return f"v1,{base64.b64encode(digest).decode()}"


class Webhooks:
    """Keeps a URL for each job that has one, and delivers the calls from a queue of their own."""

    def __init__(self, options: JobOptions, storage: Storage) -> None:
        self._options = options
        self._storage = storage
        self._queue = self._open_queue(options.home)

    def _open_queue(self, home: str) -> AsyncRequestQueue:
        """Create the queue of the calls that are stored under a name."""
        return self._storage.open_queue(
            home,
            QUEUE_NAME,
            default_limit=CONCURRENCY,
            max_length=None,
            max_attempts=len(RETRY_DELAYS_SECONDS) + 1,
            outage_seconds=0,  # one receiver's failures say nothing about the next
        )

    def check_url(self, text: str) -> str:
        """Return a webhook's normalized URL, or "" if there is none. Raise `ApiError` unless it is allowed."""
        if not text.strip():
            return ""
        try:
            url = parse_url(text)
        except ValueError as error:
            raise invalid(f"Invalid webhook: {error}.", "invalid_webhook") from error
        if not is_allowed(url, self._options.webhook_urls):
            raise invalid("The webhook is not below a URL of --jobs-webhook-urls.", "webhook_not_allowed")
        return str(url)

    @asynccontextmanager
    async def follow(self, policy: str, queue_id: str, public_id: str, url: str) -> AsyncIterator[None]:
        """Subscribe a URL to the job that the block enqueues. That comes first, because a job may end at once."""
        key = self._storage.key("webhook", policy, queue_id)
        subscription = to_json([public_id, url])
        is_new = await self._storage.redis.set(key, subscription, nx=True, ex=SUBSCRIPTION_SECONDS)
        try:
            yield
        except (IdReused, QueueFull, ApiError):
            if is_new:
                await self._storage.redis.delete(key)
            raise
        if not is_new:  # a failed job may start again with another URL
            await self._storage.redis.set(key, subscription, xx=True, ex=SUBSCRIPTION_SECONDS)
        await self.announce(policy, queue_id)  # a repeated submission of a job that has ended

    async def announce(self, policy: str, queue_id: str) -> None:
        """Enqueue the call for a job if it has ended and has a webhook. Repeating this enqueues no second call."""
        key = self._storage.key("webhook", policy, queue_id)
        subscription = await self._storage.redis.get(key)
        if subscription is None:
            return
        queue = self._storage.jobs(policy)
        (status,) = await queue.statuses([queue_id], result_bytes=RESULT_HEAD_BYTES)
        if status is not None:
            if status.state in PENDING_STATES:
                return
            public_id, url = json.loads(subscription)
            ended_at = status.finished_at or SYSTEM_CLOCK.time()
            about = {"service": policy, "tenant": queue_id.partition("@")[2] or None, "batch": None}
            job = describe_job(public_id, status) | about
            await self.send(url, "job", job, ended_at, [policy, queue_id, status.enqueued_at])
            if status.state == "failed":  # a retry is announced too
                await self._storage.redis.expire(
                    key, int(queue.settings.dead_letter_ttl_seconds + self._options.keep_seconds)
                )
                return
        await self._storage.redis.delete(key)

    async def send(self, url: str, kind: str, subject: dict[str, Any], ended_at: float, identity: object) -> None:
        """Enqueue the call for a job or batch that has ended, once for each `identity`. May raise `QueueFull`."""
        message_id = "msg_" + sha256(to_json(identity)).hexdigest()[:32]
        event = {
            "type": f"{kind}.{subject['status']}",
            "timestamp": datetime.fromtimestamp(ended_at, UTC).isoformat(),
            "data": subject,
            "id": message_id,  # from here on, the fields of OpenAI's events
            "object": "event",
            "created_at": int(ended_at),
        }
        with suppress(IdReused):
            await self._queue.enqueue(StoredRequest(url, {}, to_json(event)).pack(), id=message_id)

    async def deliver(self, home: str, stop: asyncio.Event) -> None:
        """Make the calls stored under `home` until stopped. A gateway without webhooks leaves them to the others."""
        if not self._options.webhook_urls:
            return
        timeout = aiohttp.ClientTimeout(total=TIMEOUT_SECONDS)
        async with aiohttp.ClientSession(timeout=timeout, cookie_jar=aiohttp.DummyCookieJar()) as session:
            await self._open_queue(home).work(
                lambda job: self._call(session, job), concurrency=CONCURRENCY, stop=stop, signals=False
            )

    async def _call(self, session: aiohttp.ClientSession, job: Job) -> None:
        """Make one attempt. Any status but 2xx is a failure, and a redirect is not followed."""
        delay_seconds = RETRY_DELAYS_SECONDS[min(job.attempt, len(RETRY_DELAYS_SECONDS)) - 1]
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
        except (aiohttp.ClientError, TimeoutError, UnknownFormat) as error:  # the text may hold the URL's query
            raise Retry(f"the webhook could not be called: {type(error).__name__}", delay_seconds) from None
        if not HTTPStatus.OK <= status < HTTPStatus.MULTIPLE_CHOICES:
            raise Retry(f"the webhook at {url.host} answered {status}", delay_seconds)
