"""Script calls with retries for the threaded queue.

Standalone and Sentinel clients are used through their raw connections with pre-packed keys, which halves the client's
cost per call. Cluster clients are used as they are. Every script is safe to repeat, so a call whose reply was lost is
retried until `timeout_seconds` have passed.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from redis import VERSION as REDIS_PY_VERSION
from redis import Redis, RedisCluster
from redis import exceptions as redis_errors
from redis.asyncio import RedisCluster as AsyncRedisCluster
from redis.client import NEVER_DECODE

from trimtab._redis_topology import RedisTopology, describe_error, is_read_only_error, is_wrong_server_error
from trimtab.errors import QueueUnavailable
from trimtab.queue.protocol import Script

TRANSIENT_ERRORS = (
    redis_errors.ConnectionError,  # with BusyLoadingError and Sentinel's MasterNotFoundError
    redis_errors.TimeoutError,
    redis_errors.ReadOnlyError,  # a master that has just become a replica
    redis_errors.ClusterError,  # with ClusterDownError, and too many redirections while a slot migrates
    redis_errors.TryAgainError,
    redis_errors.MasterDownError,
    redis_errors.RedisClusterException,  # no node answers; no RedisError
)
REDIS_ERRORS = (redis_errors.RedisError, redis_errors.RedisClusterException)
AUTH_ERRORS = (redis_errors.AuthenticationError, redis_errors.AuthorizationError)
CHECKOUT_ARGUMENTS = ("EVALSHA",) if REDIS_PY_VERSION[:2] < (5, 3) else ()
"""Arguments of a pool's `get_connection`, which requires a command name before redis-py 5.3 and deprecates it since."""
INITIAL_BACKOFF_SECONDS = 0.01
"""Delay before the first retry. It is short, because most failures are a stale connection."""
MAX_BACKOFF_SECONDS = 0.5
"""Cap of the retry delay. A lower one recovers sooner, and sends more calls to a struggling Redis."""
CALL_SECONDS = 2.0
"""How long one exchange may take before the connection counts as dead."""
STOP_CHECK_SECONDS = 0.25
"""Interval at which a blocking read checks whether it should stop."""


def pack(arguments: Sequence[bytes]) -> bytes:
    """Encode arguments as RESP bulk strings, without the array header."""
    return b"".join([b"$%d\r\n%b\r\n" % (len(argument), argument) for argument in arguments])


def pack_command(arguments: Sequence[bytes]) -> bytes:
    """Encode a complete Redis command in RESP."""
    return b"*%d\r\n%b" % (len(arguments), pack(arguments))


def pack_evalsha(
    prefixes: dict[tuple[bytes, int], bytes], script: Script, keys: Sequence[bytes], arguments: Sequence[bytes]
) -> bytes:
    """Encode an EVALSHA command in RESP, caching the part before the arguments in `prefixes`."""
    count = len(arguments)
    prefix = prefixes.get((script.sha, count))
    if prefix is None:
        fixed = [b"EVALSHA", script.sha, *keys]
        prefix = prefixes[script.sha, count] = b"*%d\r\n%b" % (len(fixed) + count, pack(fixed))
    return prefix + pack(arguments)


def max_block_seconds(options: Mapping[str, Any]) -> float:
    """Return how long a blocking command may wait without hitting the socket timeout in these connection options."""
    socket_timeout = options.get("socket_timeout") or math.inf
    return max(socket_timeout - 1.0, socket_timeout / 2)


def as_unavailable(error: Exception) -> QueueUnavailable:
    """Convert a redis-py error to a one-line `QueueUnavailable`, which never contains the password."""
    return QueueUnavailable(f"Redis: {describe_error(error)}")


@contextmanager
def routing_errors(client: object) -> Iterator[None]:
    """Convert a cluster client's routing failures into `ConnectionError`, so that the call is retried.

    redis-py leaks built-in exceptions while the topology changes, such as an `AttributeError` after a redirection to
    a node that has no slot yet. The errors of other clients pass unchanged.
    """
    try:
        yield
    except Exception as error:
        is_redirection = isinstance(error, redis_errors.MovedError | redis_errors.AskError)
        is_routing_failure = is_redirection or not isinstance(error, REDIS_ERRORS)
        if is_routing_failure and isinstance(client, RedisCluster | AsyncRedisCluster):
            reason = f"{type(error).__name__}: {error}"
            raise redis_errors.ConnectionError(f"the cluster client could not route the command ({reason})") from error
        raise


class DirectLink:
    """A script runner that uses the raw connections of a `redis.Redis`."""

    def __init__(self, client: Redis, keys: Sequence[bytes], *, owned: bool = False) -> None:
        self.client = client
        self._owned = owned
        self._pool: Any = client.connection_pool
        self._is_routed = hasattr(self._pool.connection_class, "read_reply")
        self._keys = [b"%d" % len(keys), *keys]
        self._prefixes: dict[tuple[bytes, int], bytes] = {}
        self._idle: list[Any] = []
        self._pid = os.getpid()
        self._block_seconds = max_block_seconds(self._pool.connection_kwargs)

    def _exchange(self, packed: bytes, ready: Callable[[Any], None] | None = None) -> Any:
        """Send one packed command and return its raw reply, calling `ready` on the connection before reading."""
        if self._pid != os.getpid():  # forked: these sockets are the parent's
            self._idle = []
            self._pid = os.getpid()
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = self._pool.get_connection(*CHECKOUT_ARGUMENTS)
        try:
            connection.send_packed_command([packed], check_health=False)
            if ready is not None:
                ready(connection)
            read = connection.read_reply if self._is_routed else connection.read_response
            reply = read(disable_decoding=True)
        except redis_errors.ResponseError as error:
            if self._is_routed and is_wrong_server_error(error):
                retry_error = connection.abandon_server(error)
                self._release(connection)
                raise retry_error from error
            if is_read_only_error(error):
                self._drop(connection)  # so that Sentinel is asked again
            else:
                self._release(connection)
            if isinstance(error, redis_errors.MovedError | redis_errors.AskError):
                raise redis_errors.RedisError(describe_error(error)) from error
            raise
        except BaseException:
            self._drop(connection)
            raise
        self._release(connection)
        return reply

    def _release(self, connection: Any) -> None:
        """Cache a healthy connection for the next call, or return it to the pool."""
        # The pool's check on each checkout costs a fifth of the throughput, so bypass it for one connection.
        # Only one, because a Redis restart kills them all unnoticed; and never for the caller's own client.
        if self._owned and not self._idle:
            self._idle.append(connection)
        else:
            self._pool.release(connection)

    def _drop(self, connection: Any) -> None:
        """Disconnect a connection that must not be reused, and return it to the pool."""
        connection.disconnect()
        self._pool.release(connection)

    def evaluate(self, script: Script, arguments: Sequence[bytes]) -> Any:
        """Run a script with the queue's keys."""
        try:
            return self._exchange(pack_evalsha(self._prefixes, script, self._keys, arguments))
        except redis_errors.NoScriptError:
            return self._exchange(pack_command([b"EVAL", script.text, *self._keys, *arguments]))

    def pop(self, keys: Sequence[str], seconds: float, stop: threading.Event) -> bool:
        """Pop from one of the lists with BRPOP, blocking up to `seconds`, and return whether an element arrived.

        Raises:
            ConnectionError: `stop` was set, or there is no answer.
        """
        seconds = min(seconds, self._block_seconds)
        deadline = time.monotonic() + seconds + CALL_SECONDS

        def ready(connection: Any) -> None:
            """Wait until the reply is readable. Raise ConnectionError if it is overdue or `stop` is set."""
            while not connection.can_read(timeout=STOP_CHECK_SECONDS):
                if stop.is_set() or time.monotonic() > deadline:
                    raise redis_errors.ConnectionError("stopped" if stop.is_set() else "no answer to BRPOP")

        arguments = [b"BRPOP", *(key.encode() for key in keys), b"%.3f" % seconds]
        return self._exchange(pack_command(arguments), ready) is not None

    def close(self) -> None:
        """Close the Redis client, unless it belongs to the caller."""
        if self._owned:
            self.client.close()


class ClusterLink:
    """A script runner that uses a `RedisCluster`."""

    def __init__(self, client: RedisCluster, keys: Sequence[bytes]) -> None:
        self.client: Any = client
        self._keys = keys

    def evaluate(self, script: Script, arguments: Sequence[bytes]) -> Any:
        """Run a script with the queue's keys."""
        rest = (len(self._keys), *self._keys, *arguments)
        with routing_errors(self.client):
            try:
                return self.client.execute_command("EVALSHA", script.sha, *rest, **{NEVER_DECODE: True})
            except redis_errors.NoScriptError:
                return self.client.execute_command("EVAL", script.text, *rest, **{NEVER_DECODE: True})

    def pop(self, keys: Sequence[str], seconds: float, stop: threading.Event) -> bool:  # noqa: ARG002 - redis-py's call cannot be stopped
        """Pop from one of the lists with BRPOP, blocking up to `seconds`, and return whether an element arrived."""
        longest = max_block_seconds(self.client.nodes_manager.connection_kwargs)
        with routing_errors(self.client):
            return self.client.brpop(list(keys), timeout=min(seconds, longest)) is not None

    def close(self) -> None:
        """Do nothing, because the caller owns the cluster client."""


Link = DirectLink | ClusterLink


def connect(redis: str | Redis | RedisCluster, keys: Sequence[bytes], socket_timeout: float = CALL_SECONDS) -> Link:
    """Create the script runner for a Redis URL or for the caller's client."""
    if isinstance(redis, str):
        topology = RedisTopology(
            redis, socket_timeout=socket_timeout, socket_connect_timeout=socket_timeout, protocol=2
        )
        return DirectLink(topology.client(keys[0]), keys, owned=True)
    if isinstance(redis, RedisCluster):
        return ClusterLink(redis, keys)
    if isinstance(redis, Redis):
        return DirectLink(redis, keys)
    raise TypeError(f"redis must be a URL, a redis.Redis or a redis.RedisCluster, not {type(redis).__name__}")


def retry_delay(error: Exception, tries: int, seconds_left: float) -> float:
    """Return the exponential backoff in seconds before retrying a failed Redis call.

    Raises:
        QueueUnavailable: the error is not transient, or there is no time left for a retry.
    """
    pause = min(INITIAL_BACKOFF_SECONDS * 2.0 ** min(tries, 9), MAX_BACKOFF_SECONDS)
    is_transient = (isinstance(error, TRANSIENT_ERRORS) and not isinstance(error, AUTH_ERRORS)) or is_read_only_error(
        error
    )
    if not is_transient or pause >= seconds_left:
        raise as_unavailable(error) from error
    return pause


def call_with_retry(
    call: Callable[[bool], Any],
    timeout_seconds: float,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], object] = time.sleep,
) -> Any:
    """Run `call`, retrying transient Redis errors with backoff. It is passed True if it may already have run.

    Raises:
        QueueUnavailable: no answer within `timeout_seconds`, or Redis refused.
    """
    deadline = clock() + timeout_seconds
    tries = 0
    while True:
        try:
            return call(tries > 0)
        except REDIS_ERRORS as error:
            pause = retry_delay(error, tries, deadline - clock())
        tries += 1
        sleep(pause)
