"""The limiter's Redis access: it reads all queues in one round trip, and writes a limit atomically with fencing."""

from collections.abc import Sequence
from importlib.resources import files
from typing import Any

import redis

from trimtab.contract import Keys
from trimtab.queue import inspect_command, parse_inspection
from trimtab_common.errors import DependencyError, LostLease
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.clients.redis import redis_errors, translate_redis_error
from trimtab_controller.limiter.decision import LimitMove, LimitView
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.snapshot import Known, Reading, Unknown
from trimtab_controller.observe.redis import TEXT_MAX_BYTES, parse_integer

LIMIT = "limit"
MAX_REASON_LENGTH = 200
SCRIPT = files(__package__).joinpath("limit.lua").read_text(encoding="utf-8")
POKE = files("trimtab.lua").joinpath("poke.lua").read_text(encoding="utf-8")


def read_counters(client: redis.Redis, policies: Sequence[LoadPolicy]) -> dict[str, Reading[LimitView]]:
    """Read each policy's current limit and queue counters from Redis. An outage gives `Unknown`, not an exception."""
    pipeline: Any = client.pipeline(transaction=False)
    for policy in policies:
        queue = policy.spec.concurrency.queue if policy.spec.concurrency else ""
        pipeline.getrange(Keys(policy.key).limit, 0, TEXT_MAX_BYTES)
        pipeline.execute_command(*inspect_command(policy.key, queue))
    try:
        with redis_errors():
            replies = iter(pipeline.execute(raise_on_error=False))
    except DependencyError as error:
        return {policy.key: Unknown(str(error)) for policy in policies}
    return {policy.key: _parse_view(next(replies), next(replies)) for policy in policies}


def _parse_view(limit: Any, queue: Any) -> Reading[LimitView]:
    """Parse one policy's limit and queue replies, turning any error into `Unknown`."""
    for reply in (limit, queue):
        if isinstance(reply, Exception):
            return Unknown(str(translate_redis_error(reply)))
    try:
        return Known(LimitView(parse_integer(limit), parse_inspection(queue)))
    except Exception as error:  # noqa: BLE001 - workers write there: whatever it is, it is this policy's alone
        return Unknown(f"the limit or the counters cannot be read: {error}")


class LimitWriter:
    """Writes limits through a Redis client that returns bytes."""

    def __init__(self, client: redis.Redis) -> None:
        self._script = client.register_script(SCRIPT)
        self._poke = client.register_script(POKE)

    def write(self, move: LimitMove, fence: Fence) -> Outcome:
        """Change one limit in Redis if it still has its old value, wake idle workers after a raise, and return the
        outcome.

        Raises:
            LostLease: this replica may not act, or Redis has seen a newer epoch.
        """
        if not fence.valid():
            raise LostLease(f"{move.policy}: this replica does not lead")
        keys = Keys(move.policy)
        queue = keys.queue(move.queue)
        arguments: list[Any] = [fence.epoch, move.before, move.after, move.why[:MAX_REASON_LENGTH]]
        try:
            with redis_errors():
                reply: Any = self._script(keys=[keys.limit, keys.fence], args=arguments)
                if reply[0] == b"ok" and move.after > move.before:
                    # Idle workers sleep until they are told that there is room.
                    self._poke(keys=queue.script_keys(keys.limit), args=[move.after])
        except DependencyError as error:
            return Outcome(move.policy, LIMIT, Result.FAILED, error.message, error.system)
        if reply[0] == b"epoch":
            raise LostLease(f"{move.policy}: Redis has seen epoch {reply[1]}, this replica's is {fence.epoch}")
        if reply[0] == b"moved":
            return Outcome(move.policy, LIMIT, Result.REFUSED, f"the limit is {reply[2].decode() or 'gone'} by now")
        return Outcome(move.policy, LIMIT, Result.DONE, str(move.after))
