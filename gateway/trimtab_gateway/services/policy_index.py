"""Follows the controller's list of a namespace's policies, so that adding or removing one needs no restart."""

import asyncio
import logging
import re
from collections.abc import Callable, Mapping
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab._outage_log import OutageLog
from trimtab.contract import policy_index_key
from trimtab_gateway.runtime.redis_errors import explain_error
from trimtab_gateway.runtime.tasks import is_cancelled

POLL_SECONDS = 2.0
"""Interval for reading the list, and the timeout of that call."""
UNLISTED_SECONDS = 900.0
"""How long a policy stays after it went missing from a list that is being maintained. After Redis has lost its data,
the controller lists the policies one by one.
"""
MAX_POLICIES = 2000
"""Policies that are read from one list. Each takes memory and two connections to Redis."""

_NAME = re.compile(r"[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?")

log = logging.getLogger("gateway")


class PolicyIndex:
    """The policies of one namespace.

    Args:
        redis: an asyncio client for the shard of the namespace's index.
        on_change: called after each attempt to read the list.

    Attributes:
        policies: each as `namespace/name`; None until the list has been read.
        has_failed: whether any attempt to read it has failed.
    """

    def __init__(self, namespace: str, redis: Any, on_change: Callable[[], None], clock: Clock = SYSTEM_CLOCK) -> None:
        self._namespace = namespace
        self._redis = redis
        self._on_change = on_change
        self._clock = clock
        self._unlisted_since: dict[str, float] = {}
        self._outage_log = OutageLog(log)
        self.policies: set[str] | None = None
        self.has_failed = False

    async def run(self) -> None:
        """Read the list until cancelled. While Redis fails, the last one stays in force."""
        key = policy_index_key(self._namespace)
        while not is_cancelled():
            try:
                async with asyncio.timeout(POLL_SECONDS):
                    rows = await self._redis.zrevrange(key, 0, MAX_POLICIES - 1, withscores=True)
            except Exception as error:  # noqa: BLE001 - the gateway goes on without Redis
                self._report(f"cannot read {key}: {explain_error(error) or 'no reply'}")
                self.has_failed = True
            else:
                self.update(dict(rows))
            self._on_change()
            await asyncio.sleep(POLL_SECONDS)

    def update(self, expiry_by_name: Mapping[str, float]) -> None:
        """Apply the list. A policy leaves at once only if it is marked as removed, since an outage also empties it."""
        expiry = {f"{self._namespace}/{name}": at for name, at in expiry_by_name.items() if _NAME.fullmatch(name)}
        listed = {policy for policy, at in expiry.items() if at > self._clock.time()}
        unlisted = {policy for policy in (self.policies or set()) - listed if expiry.get(policy, 0.0) >= 0.0}
        now = self._clock.monotonic()
        # Without any current entry, the controller is down, and the last rankings stay in force for good.
        earlier = self._unlisted_since if listed else {}
        self._unlisted_since = {policy: earlier.get(policy, now) for policy in unlisted}
        self.policies = listed | {policy for policy, at in self._unlisted_since.items() if now - at < UNLISTED_SECONDS}
        if not self.policies:
            self._report("no policy is listed: the controller lists those that have `routing` and `mode: enforce`")
        elif len(listed) >= MAX_POLICIES:
            self._report(f"only {MAX_POLICIES} policies are read; serve any others by name from another gateway")
        else:
            self._report("")

    def _report(self, problem: str) -> None:
        """Report the problem of a read, which is empty if there was none."""
        now = self._clock.monotonic()
        if problem:
            self._outage_log.failed("namespace %s: %s", self._namespace, problem, now=now)
        else:
            self._outage_log.succeeded("namespace %s: its policies are listed", self._namespace, now=now)
