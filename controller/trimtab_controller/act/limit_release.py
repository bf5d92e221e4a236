"""Release the concurrency limits that Trimtab no longer steers, since nothing else would raise a low one.

Each enforced limit is recorded in Redis. The record outlives the policy and the process, and tells a value that Trimtab
has written from one that a person has set.
"""

from collections.abc import Collection, Iterable, Sequence
from functools import partial
from importlib.resources import files
from math import inf
from typing import Any

import redis as redis_py
from pydantic import BaseModel, ValidationError

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.contract import Keys
from trimtab_common.deadline import Deadline
from trimtab_common.policy.base import Output
from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_common.policy.schema import Concurrency, LoadPolicy, Mode
from trimtab_controller.act.bullmq import OutputWriter
from trimtab_controller.act.write_batch import Task, WriteBatch
from trimtab_controller.clients import bullmq
from trimtab_controller.clients.redis import SYSTEM as REDIS
from trimtab_controller.clients.redis import redis_errors
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Publish

RELEASE = "release"
RETRY_SECONDS = 30.0
"""The time until the next attempt after a failure. Shorter spends more of the ticks on a queue that is unreachable."""
SEARCH_SECONDS = 300.0
"""The time between two searches while nothing changes. It bounds the delay after another replica's late write."""
MAX_OWN_LIMITS = 8
"""How many values a record keeps while the writes to its queue fail. The oldest of them always stays."""
SCRIPT = files(__package__).joinpath("release_limit.lua").read_text(encoding="utf-8")


def records_key(installation: str) -> str:
    """Return the Redis key of an installation's records."""
    return f"trimtab:limits:{installation or 'default'}"


class LimitRecord(BaseModel):
    """One limit that a policy has set: that of Trimtab's own queue, or that of an `output`.

    Attributes:
        queue: the name of Trimtab's own queue.
        lifetime_ms: how long its limit lives after a publish.
        own_limits: the values of the `output` that may be Trimtab's. There are several until a write is confirmed.
        default_limit: what the `output` gets when it is released.
    """

    policy: str
    queue: str = ""
    lifetime_ms: int = 0
    output: Output | None = None
    own_limits: tuple[int, ...] = ()
    default_limit: int = 1


class LimitRelease:
    """Records the enforced limits, and releases those whose policy observes, is gone, or no longer names the queue."""

    def __init__(
        self, redis: redis_py.Redis, outputs: OutputWriter, installation: str, clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self._redis: Any = redis
        self._outputs = outputs
        self._key = records_key(installation)
        self._clock = clock
        self._confirmed: dict[str, int] = {}
        """By field: the limit that an output is known to have got since its record was last written."""
        self._search_at = -inf
        self._searched: tuple[int, frozenset[str], frozenset[str]] | None = None

    def record(self, planned: Iterable[Task]) -> None:
        """Record the limits of these enforced plans. Call this before they are written to external queues.

        Raises:
            DependencyError: Redis did not do it.
        """
        entries = [
            (field, policy, policy.spec.concurrency, plan.publish, output)
            for policy, plan in planned
            if policy.spec.concurrency is not None and plan.publish is not None and plan.publish.limit is not None
            for field, output in _fields(policy).items()
        ]
        if not entries:
            return
        with redis_errors():
            stored = self._redis.hmget(self._key, [field for field, *_ in entries])
        changed = {}
        for (field, policy, rules, publish, output), before in zip(entries, stored, strict=True):
            if output is None:
                lifetime_ms = round(policy.spec.valid_for * 1000)
                record = LimitRecord(policy=policy.key, queue=rules.queue, lifetime_ms=lifetime_ms)
            else:
                record = _parse(before) or LimitRecord(policy=policy.key, output=output)
                record = _with_limit(record, rules, publish, self._confirmed.get(field))
            if (text := record.model_dump_json(exclude_defaults=True)) != before:
                changed[field] = text
        if changed:
            with redis_errors():
                self._redis.hset(self._key, mapping=changed)
        for field, *_ in entries:
            self._confirmed.pop(field, None)

    def confirm(self, policy: LoadPolicy, limit: int) -> None:
        """Note that a policy's external queue has this limit now."""
        self._confirmed |= {field: limit for field, output in _fields(policy).items() if output is not None}

    def tick(
        self, policies: Sequence[LoadPolicy], stopped: frozenset[str], fence: Fence, deadline: Deadline
    ) -> list[Outcome]:
        """Release what is no longer steered, if the policies or the leader have changed, or another search is due.

        Args:
            policies: all policies in force, including those of other shards.
            stopped: the keys of invalid policies, which do not count as removed. An empty key may stand for any policy.
        """
        enforced = [policy for policy in policies if policy.spec.mode is Mode.ENFORCE]
        situation = fence.epoch, frozenset(field for policy in enforced for field in _fields(policy)), stopped
        now = self._clock.monotonic()
        if situation == self._searched and now < self._search_at:
            return []
        if self._searched is None or self._searched[0] != fence.epoch:  # another leader may have written since
            self._confirmed.clear()
        outcomes = self.release(policies, stopped, fence, deadline)
        has_failed = any(outcome.result in {Result.FAILED, Result.REFUSED} for outcome in outcomes)
        self._searched = situation
        self._search_at = now + (RETRY_SECONDS if has_failed else SEARCH_SECONDS)
        return outcomes

    def release(
        self, policies: Sequence[LoadPolicy], stopped: Collection[str], fence: Fence, deadline: Deadline
    ) -> list[Outcome]:
        """Release each recorded limit that none of these policies steers, and return the outcomes."""
        stored: dict[str, str] = {}
        own_redis = WriteBatch(REDIS, fence, deadline)
        own_redis.run("", RELEASE, lambda: stored.update(self._read_records()))
        outcomes = [*own_redis.outcomes["", RELEASE]]
        steered = {field: out for p in policies if p.spec.mode is Mode.ENFORCE for field, out in _fields(p).items()}
        in_force = {policy.key for policy in policies}
        for field in sorted(stored.keys() - steered.keys(), key=len):  # an unreachable output delays no own queue
            record = _parse(stored[field])
            if record is None or not fence.covers(record.policy):
                continue
            if record.policy not in in_force and (record.policy in stopped or "" in stopped):
                continue
            is_taken_over = record.output is not None and record.output in steered.values()
            batch = own_redis if record.output is None else WriteBatch(bullmq.SYSTEM, fence, deadline)
            batch.run(record.policy, RELEASE, partial(self._release, field, record, is_taken_over=is_taken_over))
            outcomes += batch.outcomes[record.policy, RELEASE]
        return outcomes

    def _read_records(self) -> dict[str, str]:
        """Return the stored records by field."""
        with redis_errors():
            return dict(self._redis.hgetall(self._key))

    def _release(self, field: str, record: LimitRecord, *, is_taken_over: bool) -> list[Outcome]:
        """Release one limit, unless another policy steers its queue now, and delete its record."""
        outcomes = []
        if record.output is None:
            outcomes = self._release_own_queue(record)
        elif not is_taken_over:
            confirmed = self._confirmed.get(field)
            own_limits = record.own_limits if confirmed is None else (confirmed,)
            result, detail = self._outputs.release(record.output, own_limits, record.default_limit)
            outcomes = [Outcome(record.policy, RELEASE, result, f"{bullmq.SYSTEM}: {detail}")]
        with redis_errors():
            self._redis.hdel(self._key, field)
        self._confirmed.pop(field, None)
        return outcomes

    def _release_own_queue(self, record: LimitRecord) -> list[Outcome]:
        """Delete a low limit of Trimtab's own queue, which then uses its default."""
        keys = Keys(record.policy)
        names = (keys.limit, keys.overloaded, keys.queue(record.queue).counters)
        with redis_errors():
            limit = self._redis.eval(SCRIPT, len(names), *names, record.lifetime_ms)
        detail = f"the limit of {limit} is deleted, so the queue {record.queue} uses its default"
        return [] if limit is None else [Outcome(record.policy, RELEASE, Result.DONE, detail)]


def _fields(policy: LoadPolicy) -> dict[str, Output | None]:
    """Return the fields of a policy's records, each with its external queue; None stands for Trimtab's own."""
    if policy.spec.concurrency is None:
        return {}
    output = bullmq.output_of(policy)
    if output is None:
        return {policy.key: None}
    return {policy.key: None, f"{policy.key} {bullmq.queue_name(output)} {output.url or output.urlFile or ''}": output}


def _with_limit(record: LimitRecord, rules: Concurrency, publish: Publish, confirmed: int | None) -> LimitRecord:
    """Add a planned limit to an output's record. While no server is ready, the earlier default stays."""
    earlier = record.own_limits if confirmed is None else (confirmed,)
    oldest, *others = dict.fromkeys((*earlier, publish.limit))
    default_limit = publish.default_limit or max(record.default_limit, base_limit(rules, 1))
    own_limits = (oldest, *others[1 - MAX_OWN_LIMITS :])
    return record.model_copy(update={"own_limits": own_limits, "default_limit": default_limit})


def _parse(text: str | None) -> LimitRecord | None:
    """Parse a stored record; return None if it is missing or invalid."""
    try:
        return LimitRecord.model_validate_json(text) if text else None
    except ValidationError:
        return None
