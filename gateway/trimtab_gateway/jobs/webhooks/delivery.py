"""Reports the end of a job or batch to a URL, as specified by Standard Webhooks (standardwebhooks.com)."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import UTC, datetime
from hashlib import sha256
from itertools import compress
from typing import Any

from trimtab._clock import SYSTEM_CLOCK
from trimtab.errors import IdReused, QueueFull
from trimtab.queue import AsyncRequestQueue, Request
from trimtab_common.jobs.summary import PENDING_STATES
from trimtab_gateway.jobs.errors import ApiError, invalid
from trimtab_gateway.jobs.formats import RESULT_HEAD_BYTES, StoredRequest, to_json
from trimtab_gateway.jobs.options import JobOptions
from trimtab_gateway.jobs.status import describe_job
from trimtab_gateway.jobs.storage.store import MAX_RUNNING, Storage
from trimtab_gateway.jobs.webhooks.sender import RETRY_DELAYS_SECONDS, Sender, receiver_of
from trimtab_gateway.jobs.webhooks.urls import is_allowed, parse_url

WEBHOOK_HEADER = "x-trimtab-webhook"
QUEUE_NAME = "webhooks"
SUBSCRIPTION_SECONDS = 366 * 86_400
"""A subscription is deleted when its job ends. This removes one whose job was never stored."""


log = logging.getLogger("gateway")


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
            default_limit=MAX_RUNNING,
            max_length=None,
            max_attempts=len(RETRY_DELAYS_SECONDS) + 1,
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
        except IdReused, QueueFull, ApiError:
            if is_new:
                await self._storage.redis.delete(key)
            raise
        if not is_new:  # a failed job may start again with another URL
            await self._storage.redis.set(key, subscription, xx=True, ex=SUBSCRIPTION_SECONDS)
        await self.announce(policy, queue_id)  # a repeated submission of a job that has ended

    async def announce_pending(self, policy: str, queue_ids: list[str]) -> None:
        """Announce those of these jobs whose end has not been passed on yet, because they are about to be discarded."""
        pipeline = self._storage.client(policy).pipeline(transaction=False)
        for queue_id in queue_ids:
            pipeline.sismember(self._storage.jobs(policy).protocol.keys.ended, queue_id)
        for queue_id in compress(queue_ids, await pipeline.execute()):
            try:
                await self.announce(policy, queue_id)
            except QueueFull as error:  # erasing must go on, since it makes room
                log.warning("jobs: the webhook of %s is dropped: %s", queue_id, error)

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
        call = Request(StoredRequest(url, {}, to_json(event)).pack(), message_id, lane=receiver_of(url))
        with suppress(IdReused):
            await self._queue.enqueue_many([call])

    async def deliver(self, home: str, stop: asyncio.Event) -> None:
        """Make the calls stored under `home` until stopped. A gateway without webhooks leaves them to the others."""
        if not self._options.webhook_urls:
            return
        await Sender(self._options, self._open_queue(home)).run(stop)
