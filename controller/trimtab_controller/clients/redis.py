"""Redis: one client with short limits, and our own errors.

redis-py's defaults would block a tick for a minute on a server that hangs. Here a command is tried once, and once more
at once when its connection turns out to be dead (Redis was restarted); a timeout is never retried. Every write
is one idempotent script, so sending it twice is harmless.
"""

from __future__ import annotations

import re
import ssl
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import redis
from redis import exceptions
from redis.backoff import NoBackoff
from redis.client import Pipeline
from redis.credentials import CredentialProvider
from redis.retry import Retry

from trimtab._redis_topology import Place, slot_of
from trimtab._redis_topology import words as plain_words
from trimtab.contract import Keys
from trimtab.queue.transport import command
from trimtab_controller.errors import ConfigError, Denied, DependencyError, Rejected, TimedOut, Unreachable
from trimtab_controller.settings import Settings, read_secret

SYSTEM = "Redis"
MAX_CONNECTIONS = 16
_NOT_SERVING = ("READONLY", "LOADING", "MASTERDOWN", "OOM", "MISCONF", "NOREPLICAS", "CLUSTERDOWN", "TRYAGAIN", "BUSY")
_NOT_ALLOWED = ("NOAUTH", "WRONGPASS", "NOPERM")
_DENIALS = (exceptions.AuthenticationError, exceptions.AuthorizationError, exceptions.NoPermissionError, ConfigError)
_OUTAGES = (exceptions.ConnectionError, exceptions.ReadOnlyError, exceptions.OutOfMemoryError, OSError)
_CONNECTING = re.compile(r"^Error -?\d+ connecting to (.*?)\. (.*)\.$")
"""redis-py's words, of which the address and the reason are kept."""
Command = tuple[tuple[Any, ...], dict[str, Any]]

KEYLESS = {"SCRIPT LOAD", "PING", "INFO", "CONFIG SET", "CONFIG GET", "ACL"}


class PasswordFile(CredentialProvider):
    """User and password for each new connection; the file is read anew, so that it may rotate."""

    def __init__(self, path: str, username: str) -> None:
        self._path = path
        self._username = username

    def get_credentials(self) -> tuple[str] | tuple[str, str]:
        """The user, if there is one, and the password."""
        password = read_secret(self._path, "redis_password_file")
        return (self._username, password) if self._username else (password,)

    async def get_credentials_async(self) -> tuple[str] | tuple[str, str]:
        """The same for asyncio; the file is small and local."""
        return self.get_credentials()


def connect(settings: Settings, *, text: bool = True) -> redis.Redis:
    """A client; nothing is sent yet. Replies are text (or bytes), in RESP3's shapes. Safe to share between threads.

    Raises:
        ConfigError: the password file or the CA file cannot be read, or the URL has an option that redis-py does not know.
    """
    place = _place(settings, text=text, command_packer=_Packer())

    def pool(slot: int) -> redis.ConnectionPool:
        made = redis.BlockingConnectionPool.from_url(place.url, timeout=settings.redis_timeout_seconds, **place.options)
        place.guide(made, slot)
        return made

    return Client(place, pool)


def connect_asyncio(settings: Settings, policy: str) -> redis.asyncio.Redis:
    """The same for asyncio and one policy, as a balancer takes it. Raises `ConfigError`, too."""
    return _place(settings).asyncio_client(Keys(policy).ranking, client_name="trimtab-gateway")


def _place(settings: Settings, *, text: bool = True, **more: Any) -> Place:
    options = _options(settings, text=text) | more
    try:
        return Place(settings.redis_url, **options)
    except (ValueError, TypeError) as error:
        raise ConfigError(f"--redis-url: {error}") from error


class _Packer:
    """Writes a command more quickly than redis-py does: a tick of a large fleet has tens of thousands."""

    @staticmethod
    def pack(name: str, *arguments: str | bytes | float) -> list[bytes]:
        parts = [
            one if isinstance(one, bytes) else str(one).encode(errors="replace") for one in (*name.split(), *arguments)
        ]
        return [command(parts)]


def _options(settings: Settings, *, text: bool = True) -> dict[str, Any]:
    timeout = settings.redis_timeout_seconds
    options: dict[str, Any] = {
        "socket_timeout": timeout,
        "socket_connect_timeout": timeout,
        "max_connections": MAX_CONNECTIONS,
        "decode_responses": text,
        "encoding_errors": "replace",  # else what one worker writes could keep all replies from being read
        "legacy_responses": False,
        "health_check_interval": 0,  # a health check nests its own retries into those of the command
        "retry": Retry(NoBackoff(), 1, supported_errors=(exceptions.ConnectionError,)),
        "client_name": "trimtab-controller",
    }
    url = settings.redis_url
    if settings.redis_password_file:
        read_secret(settings.redis_password_file, "redis_password_file")
        username = url.secrets.get("username", "")
        options["credential_provider"] = PasswordFile(settings.redis_password_file, username)
    else:
        options |= url.secrets
    if settings.redis_ca_file:
        if not Place(url).url.startswith("rediss:"):
            raise ConfigError("--redis-ca-file: only a rediss:// URL uses TLS")
        options["ssl_ca_certs"] = _certificates(settings.redis_ca_file)
    return options


@contextmanager
def redis_errors() -> Iterator[None]:
    """Turns redis-py's errors into those of trimtab_controller.errors.

    Raises:
        DependencyError: one of its kinds, with Redis' own words and no credentials.
    """
    try:
        yield
    except (exceptions.RedisError, ConfigError, OSError) as error:
        raise translate(error) from error


def translate(error: Exception) -> DependencyError:
    """Our error for one of redis-py's, or of a password file that can no longer be read."""
    words = _CONNECTING.sub(r"\1: \2", plain_words(error)) or type(error).__name__
    if words.startswith("a password is required"):
        return Denied(SYSTEM, "a password is required; give --redis-password-file")
    code = words.partition(" ")[0].rstrip(":,.")
    if words.startswith("Error running script"):  # Redis before 7 has the code of what failed within
        code = next((word[1:] for word in words.split() if word.startswith("-") and word[1:].isupper()), code)
    if isinstance(error, exceptions.TimeoutError | TimeoutError):
        return TimedOut(SYSTEM, "no answer in time")
    if isinstance(error, _DENIALS) or code in _NOT_ALLOWED:
        return Denied(SYSTEM, words)
    if isinstance(error, _OUTAGES) or code in _NOT_SERVING:
        return Unreachable(SYSTEM, words)
    return Rejected(SYSTEM, words)


def _certificates(path: str) -> str:
    try:
        if not Path(path).is_file():
            raise ConfigError(f"--redis-ca-file {path}: no such file")
        ssl.create_default_context(cafile=path)
    except OSError as error:  # SSLError is one
        raise ConfigError(f"--redis-ca-file {path}: no certificates in PEM form") from error
    return path


class Client(redis.Redis):
    """A plain client until the server turns out to be a cluster. Then each command goes to the shard of its key.

    redis-py's own cluster client fails a whole pipeline, and so all policies, when one shard does not answer. Here that shard's fail alone.

    Args:
        place: where it is.
        pool: makes a pool of connections to the server that has a slot.
    """

    def __init__(self, place: Place, pool: Callable[[int], redis.ConnectionPool]) -> None:
        super().__init__(connection_pool=pool(0))
        self.auto_close_connection_pool = True
        self._place = place
        self._pool = pool
        self._shards: dict[int, redis.Redis] = {}

    def clustered(self) -> bool:
        """Whether it is a cluster.

        Raises:
            RedisError: no server answers.
        """
        self._place.find(0)
        return self._place.clustered

    def execute_command(self, *args: Any, **options: Any) -> Any:
        """One command, where its key is."""
        if not self.clustered():
            return super().execute_command(*args, **options)  # type: ignore[no-untyped-call]
        if args[0] in KEYLESS:
            replies = [_try(shard.execute_command, *args, **options) for shard in self._all()]
            replies.sort(key=lambda reply: isinstance(reply, Exception))
        else:
            replies = self.run([(args, options)])
        if isinstance(replies[0], Exception):
            raise replies[0]
        return replies[0]

    def run(self, commands: Sequence[Command]) -> list[Any]:
        """The replies in order, errors among them; one round trip for each shard."""
        replies: list[Any] = [None] * len(commands)
        left = list(range(len(commands)))
        for _ in range(2):  # again when a shard has moved
            groups: dict[int, list[int]] = defaultdict(list)
            for index in left:
                groups[self._place.find(slot_of(_key(commands[index][0])))[0]].append(index)
            left = []
            for last, members in groups.items():
                pipeline = self._shard(last).pipeline(transaction=False)
                for index in members:
                    args, options = commands[index]
                    pipeline.execute_command(*args, **options)  # type: ignore[no-untyped-call]
                got = _try(pipeline.execute, raise_on_error=False)
                if isinstance(got, exceptions.ConnectionError):
                    left += members
                for index, reply in zip(
                    members, [got] * len(members) if isinstance(got, Exception) else got, strict=True
                ):
                    replies[index] = reply
            if not left:
                break
        return replies

    def pipeline(self, transaction: bool = True, shard_hint: Any = None) -> Pipeline:
        """Commands to be sent together."""
        return _Pipeline(self, transaction, shard_hint)

    def scan_iter(self, *args: Any, **options: Any) -> Iterator[Any]:
        """Keys of all shards."""
        if not self.clustered():
            yield from super().scan_iter(*args, **options)
            return
        for shard in self._all():
            yield from shard.scan_iter(*args, **options)

    def unlink(self, *names: Any) -> int:
        """Delete keys, in whatever slots they are. Returns how many were there."""
        pipeline = self.pipeline(transaction=False)
        for name in names:
            pipeline.unlink(name)
        return sum(pipeline.execute())

    def close(self) -> None:
        """Close all connections."""
        while self._shards:
            self._shards.popitem()[1].close()
        super().close()

    def _all(self) -> list[redis.Redis]:
        return [self._shard(last) for last in self._place.shards()]

    def _shard(self, last: int) -> redis.Redis:
        if last not in self._shards:
            self._shards[last] = redis.Redis.from_pool(self._pool(last))
        return self._shards[last]


class _Pipeline(Pipeline):
    def __init__(self, client: Client, transaction: bool, shard_hint: Any) -> None:
        super().__init__(client.connection_pool, client.response_callbacks, transaction, shard_hint)
        self._client = client

    def execute(self, raise_on_error: bool = True) -> list[Any]:
        if not self._client.clustered():
            return super().execute(raise_on_error)
        stack, self.command_stack = self.command_stack, []
        replies = self._client.run(stack)
        if raise_on_error:
            for reply in replies:
                if isinstance(reply, Exception):
                    raise reply
        return replies


def _key(args: Sequence[Any]) -> Any:
    return str(args[3 if args[0] in ("EVAL", "EVALSHA") else 1])


def _try(call: Callable[..., Any], *args: Any, **options: Any) -> Any:
    try:
        return call(*args, **options)
    except (exceptions.RedisError, OSError) as error:
        return error
