"""Where Redis is, said in one URL: of a single server, of any node of a cluster, or of Sentinels. Which it is, the server tells.

All keys of a policy are in one hash slot, so they are on one server at a time. A client made here is a plain one, and each of its
connections goes to that server. When it has moved, the connection ends with a `ConnectionError`, and the next one goes to the new place.
"""

from __future__ import annotations

import asyncio
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any
from urllib.parse import parse_qsl, urlencode

import redis.asyncio
from redis import ConnectionPool, Redis, exceptions
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.crc import key_slot
from redis.retry import Retry

from trimtab._redis_tls import CertificateNames, verify_against

Address = tuple[str, int]

SLOTS = 16384
PORT, SENTINEL_PORT = 6379, 26379
URL_FORMATS = "redis://HOST:6379/0, rediss:// for TLS, unix://PATH, redis+sentinel://HOST:26379/MASTER/0"

_SCHEME = re.compile(r"(?:(?:redis|valkey)(s?)(?:[+-](?:(sentinel)|cluster))?|(sentinel)(s?))://", re.IGNORECASE)
_PARTS = re.compile(r"([^/?#]*)([^?#]*)(?:\?([^#]*))?(?:#(.*))?", re.DOTALL)
_HOST_SEPARATOR = re.compile(r"(?:/\d*)?\s*[,;]\s*(?:[a-z+-]+://(?:[^@/,;]*@)?)?", re.IGNORECASE)
"""Between two hosts. Some people write each as a URL of its own."""
_MASTER_OPTION_NAMES = {"master", "mastername", "servicename", "sentinelmasterid"}
"""What others call the option that names a Sentinel's master."""
_READ_ONLY_MARKERS = ("-READONLY ", "-MASTERDOWN ")
"""How Redis 6.2 says it from inside a script: behind `Error running script`, so that redis-py sees no kind."""
_DISCOVERY_LOCK_SECONDS = 2.0
"""How long to wait for another thread that looks already. In the child of a fork it may never end."""


def is_read_only_error(error: Exception) -> bool:
    """Whether a master that has become a replica answered: another one is wanted, over another connection."""
    return isinstance(error, exceptions.ReadOnlyError) or any(word in str(error) for word in _READ_ONLY_MARKERS)


def is_wrong_server_error(error: Exception) -> bool:
    """Whether the server that answered so does not, or no longer, take writes for the key."""
    return isinstance(error, exceptions.MovedError | exceptions.AskError) or is_read_only_error(error)


def describe_error(error: Exception) -> str:
    """What redis-py says, and where that is not enough, what to do."""
    text = " ".join(str(error).split())
    if isinstance(error, exceptions.MovedError | exceptions.AskError):
        return f"this is one node of a Redis Cluster, and the key is on {error.host}:{error.port}: give a URL or a RedisCluster in place of this client"
    # The answers to a client without credentials, by its first command.
    if text.startswith(("HELLO must be called", "Authentication required", "Protocol error: unauthenticated")):
        return "a password is required: redis://:PASSWORD@HOST:6379/0"
    if text == "Too many connections":
        return "all connections of this client are in use: raise its max_connections"
    if text.startswith(("SELECT is not allowed in cluster mode", "DB index is out of range")):
        return "this Redis has no such database (a cluster has only 0): end the URL with /0"
    return text


class RedisTopology:
    """One URL, and what was found there. Safe to share between threads, event loops and forks.

    Args:
        url: hosts are separated by commas.
        options: of each connection, as `redis.Redis` takes them; those in the URL win.

    Raises:
        ValueError: it is no URL of a Redis.
    """

    def __init__(self, url: str, **options: Any) -> None:
        self._shards: Sequence[tuple[int, Address]] = ()
        """The last slot of each range, in order, and who has it."""
        self.hosts: Sequence[Address] = ()
        self._sentinel = False
        self.master = ""
        self._sentinel_login = {name: options.pop(f"sentinel_{name}", None) for name in ("username", "password")}
        self._discovery_lock = threading.Lock()
        self.url = re.sub(r"^(unix|redis[+-]socket)://", "unix://", url, flags=re.IGNORECASE)
        if self.url.startswith("unix://"):
            self._shards = ((SLOTS, ("", 0)),)
        else:
            self._parse_url(url)
        self._certificate_names = CertificateNames(self.hosts)
        self.options: dict[str, Any] = {"retry": Retry(NoBackoff(), 0), "health_check_interval": 0} | options
        self.clustered = False
        """Whether it was a cluster when it was last asked."""
        ConnectionPool.from_url(self.url)  # refuses what redis-py cannot read

    def _parse_url(self, url: str) -> None:
        scheme = _SCHEME.match(url)
        if scheme is None:
            raise ValueError(f"a Redis URL has one of these forms: {URL_FORMATS}")
        tls, *sentinel, tls_too = scheme.groups()
        self._sentinel = any(sentinel)
        netloc, path, query, fragment = _PARTS.fullmatch(_HOST_SEPARATOR.sub(",", url[scheme.end() :])).groups()  # type: ignore[union-attr]
        userinfo, at, hosts = netloc.rpartition("@")
        port = SENTINEL_PORT if self._sentinel else PORT
        self.hosts = tuple(_parse_address(host, port) for host in hosts.split(",") if host) or (("localhost", port),)
        options = dict(parse_qsl(query or "", keep_blank_values=True))
        for name in list(options):
            if name.lower().replace("_", "") in _MASTER_OPTION_NAMES:
                self.master = options.pop(name)
            elif name in ("sentinel_username", "sentinel_password"):
                self._sentinel_login[name.removeprefix("sentinel_")] = options.pop(name)
        parts = [part for part in path.split("/") if part]
        database = parts.pop() if parts and parts[-1].isdigit() else "0"
        self.master = self.master or "/".join(parts) or fragment or ""
        host, port = self.hosts[0]
        host = f"[{host}]" if ":" in host else host
        self.url = f"redis{'s' if tls or tls_too else ''}://{userinfo}{at}{host}:{port}/{database}"
        self.url += f"?{urlencode(options)}" if options else ""

    def client(self, key: str | bytes, **options: Any) -> Redis:
        """A client for the keys in this key's slot."""
        client = Redis.from_url(self.url, **self.options | options)
        self.route_pool(client.connection_pool, slot_of(key))
        return client

    def asyncio_client(self, key: str | bytes, **options: Any) -> redis.asyncio.Redis:
        """The same for asyncio, and for one event loop."""
        client = redis.asyncio.Redis.from_url(
            self.url, **self.options | {"retry": AsyncRetry(NoBackoff(), 0)} | options
        )
        if self.hosts:
            pool = client.connection_pool
            verify_against(pool, self._certificate_names)
            pool.connection_class = _async_routed_connection_class(pool.connection_class, self, slot_of(key))
        return client

    def route_pool(self, pool: ConnectionPool, slot: int) -> None:
        """Let the connections of a pool go to the server that has the slot."""
        if self.hosts:
            verify_against(pool, self._certificate_names)
            pool.connection_class = _routed_connection_class(pool.connection_class, self, slot)

    def find(self, slot: int) -> tuple[int, Address]:
        """The last slot of this slot's shard, and who takes writes for it. Asks only when it is not known.

        Raises:
            RedisError: nobody answers, or something has to be changed; the message says what.
        """
        for last, address in self._shards or self._discover_once():
            if slot <= last:
                return last, address
        raise exceptions.ClusterDownError(f"no node of the Redis Cluster has slot {slot}")

    def shards(self) -> list[int]:
        """The last slot of each shard. Raises as `find` does."""
        return [last for last, _ in self._shards or self._discover_once()]

    def is_discovered(self) -> bool:
        """Whether `find` answers at once."""
        return bool(self._shards)

    def invalidate(self) -> None:
        """Look anew before the next connection. A single server stays where it is."""
        if self.clustered or self._sentinel or len(self.hosts) > 1:
            self._shards = ()

    def rotate_hosts(self) -> None:
        """Nobody answered at the address: it may come from an old view, so another host is asked first."""
        self.hosts = (*self.hosts[1:], *self.hosts[:1])
        self.invalidate()

    def _discover_once(self) -> Sequence[tuple[int, Address]]:
        lock = self._discovery_lock
        if not lock.acquire(timeout=_DISCOVERY_LOCK_SECONDS):
            lock = self._discovery_lock = threading.Lock()
            lock.acquire()
        try:
            return self._shards or self._discover()
        finally:
            lock.release()

    def _discover(self) -> Sequence[tuple[int, Address]]:
        errors: list[Exception] = []
        for host in self.hosts:
            try:
                self._shards = shards = self._discover_from(host)
            except (exceptions.ConnectionError, exceptions.TimeoutError) as error:
                errors.append(error)
                self.hosts = (*(other for other in self.hosts if other != host), host)
            else:
                return shards
        raise errors[0]

    def _discover_from(self, host: Address) -> Sequence[tuple[int, Address]]:
        auth_errors: list[Exception] = []
        # A Sentinel often has no password where its master has one.
        sentinel_logins = [self._sentinel_login] if any(self._sentinel_login.values()) else []
        for login in (*sentinel_logins, {}, {"username": None, "password": None, "credential_provider": None}):
            try:
                with self._command_session(host, login) as execute:
                    return self._query_topology(host, execute)
            except exceptions.AuthenticationError as error:
                auth_errors.append(error)
        raise auth_errors[0]

    @contextmanager
    def _command_session(self, host: Address, login: Mapping[str, Any]) -> Iterator[Callable[..., Any]]:
        """A connection of its own. Replies are text and lists."""
        pool = ConnectionPool.from_url(self.url, **self.options | {"protocol": 2, "retry": Retry(NoBackoff(), 0)})
        pool.connection_kwargs.update(login, host=host[0], port=host[1], db=0, protocol=2, decode_responses=True)
        verify_against(pool, self._certificate_names)
        connection: Any = pool.make_connection()

        def execute(*command: str) -> Any:
            connection.send_command(*command)
            return connection.read_response()

        try:
            connection.connect()
            yield execute
        finally:
            connection.disconnect()

    def _query_topology(self, host: Address, execute: Callable[..., Any]) -> Sequence[tuple[int, Address]]:
        try:
            hello = _pairs_to_dict(execute("HELLO"))  # allowed for each user, also where INFO is not
        except exceptions.AuthenticationError:
            raise
        except exceptions.ResponseError:
            hello = {}  # a proxy, which is all that one needs to know
        mode = hello.get("mode")
        if mode == "sentinel":
            return ((SLOTS, self._from_sentinel(execute)),)
        if self._sentinel:
            raise exceptions.RedisError(
                f"{host[0]}:{host[1]} is no Sentinel (they usually listen on port {SENTINEL_PORT}): for a server, write redis://"
            )
        if (mode == "cluster" or self.clustered) and (shards := self._from_cluster(host, execute)):
            return shards
        if len(self.hosts) > 1 and hello.get("role") in ("slave", "replica"):
            raise exceptions.ConnectionError(f"{host[0]}:{host[1]} is a replica")
        return ((SLOTS, host),)

    def _from_sentinel(self, execute: Callable[..., Any]) -> Address:
        names = sorted(_pairs_to_dict(master)["name"] for master in execute("SENTINEL", "MASTERS"))
        name = self.master or (names[0] if len(names) == 1 else "")
        if name not in names:
            known = f"the Sentinel watches {', '.join(names) or 'no master'}"
            raise exceptions.RedisError(
                f"{known}: write one of these behind the hosts, as in redis+sentinel://HOST:26379/{names[0] if names else 'MASTER'}/0"
            )
        others = [_pairs_to_dict(other) for other in execute("SENTINEL", "SENTINELS", name)]
        self._sentinel = True
        self._add_hosts((other["ip"], int(other["port"])) for other in others)
        host, port = execute("SENTINEL", "GET-MASTER-ADDR-BY-NAME", name)
        return host, int(port)

    def _from_cluster(self, host: Address, execute: Callable[..., Any]) -> Sequence[tuple[int, Address]]:
        try:
            ranges = execute("CLUSTER", "SLOTS")
        except exceptions.NoPermissionError as error:
            raise exceptions.RedisError(
                "this is a Redis Cluster, and the Redis user may not ask where its keys are: add +cluster|slots to its rights"
            ) from error
        except exceptions.ResponseError:
            return ()  # it hides that it is one
        # A node without a name, or with an unknown one, is the one that was asked.
        nodes = [
            [(node[0] if node[0] not in (None, "", "?") else host[0], int(node[1])) for node in row[2:]]
            for row in ranges
        ]
        self.clustered = True
        self._add_hosts(node for row in nodes for node in row)
        return sorted((int(row[1]), owners[0]) for row, owners in zip(ranges, nodes, strict=True))

    def _add_hosts(self, hosts: Iterator[Address]) -> None:
        self.hosts = tuple(dict.fromkeys((*self.hosts, *hosts)))


def slot_of(key: str | bytes) -> int:
    """The hash slot of a key."""
    return int(key_slot(key.encode() if isinstance(key, str) else key))


def _parse_address(text: str, default_port: int) -> Address:
    host, _, port = text.rpartition(":") if re.search(r":\d+$", text) and not text.endswith("]") else (text, "", "")
    if not host or host.count(":") == 1 or not 0 < int(port or default_port) < 65536:
        raise ValueError(f"{text!r} is no HOST:PORT")
    return host.strip("[]"), int(port or default_port)


def _pairs_to_dict(flat: Sequence[Any]) -> dict[str, Any]:
    return dict(zip(flat[::2], flat[1::2], strict=True))


def _redirection_error(topology: RedisTopology, error: Exception) -> exceptions.ConnectionError:
    if isinstance(error, exceptions.MovedError):  # also where nothing else says that it is a cluster
        topology.clustered = True
    return exceptions.ConnectionError(f"another server has the key now ({error}): asking again where")


def _unwrap_redis_error(error: Exception) -> Exception:
    """For asyncio, redis-py makes one kind of all that goes wrong before a socket is there."""
    return error.__cause__ if isinstance(error.__cause__, exceptions.RedisError) else error


def _routed_connection_class(base: Any, topology: RedisTopology, slot: int) -> Any:
    class RoutedConnection(base):  # type: ignore[misc]
        read_reply = base.read_response
        """For who looks for `is_wrong_server_error` himself: each call costs."""

        def _connect(self) -> Any:
            _, (self.host, self.port) = topology.find(slot)
            try:
                return super()._connect()
            except OSError:
                topology.rotate_hosts()
                raise

        def disconnect(self, *args: Any, **options: Any) -> None:
            topology.invalidate()
            super().disconnect(*args, **options)

        def read_response(self, *args: Any, **options: Any) -> Any:
            try:
                return super().read_response(*args, **options)
            except exceptions.ResponseError as error:
                if not is_wrong_server_error(error):
                    raise
                raise self.abandon_server(error) from error

        def abandon_server(self, error: Exception) -> Exception:
            """Close it, as the server said `is_wrong_server_error`, and go to the right one next. Returns what to raise."""
            retry_error = _redirection_error(topology, error)
            self.disconnect()
            return retry_error

    return RoutedConnection


def _async_routed_connection_class(base: Any, topology: RedisTopology, slot: int) -> Any:
    class RoutedConnection(base):  # type: ignore[misc]
        read_reply = base.read_response

        async def connect(self) -> None:
            try:
                await super().connect()
            except exceptions.ConnectionError as error:
                raise _unwrap_redis_error(error) from None

        async def _connect(self) -> None:
            # In a thread, as asyncio looks up names, too.
            _, (self.host, self.port) = (
                topology.find(slot) if topology.is_discovered() else await asyncio.to_thread(topology.find, slot)
            )
            try:
                await super()._connect()
            except OSError:
                topology.rotate_hosts()
                raise

        async def disconnect(self, *args: Any, **options: Any) -> None:
            topology.invalidate()
            await super().disconnect(*args, **options)

        async def read_response(self, *args: Any, **options: Any) -> Any:
            try:
                return await super().read_response(*args, **options)
            except exceptions.ResponseError as error:
                if not is_wrong_server_error(error):
                    raise
                raise await self.abandon_server(error) from error

        async def abandon_server(self, error: Exception) -> Exception:
            retry_error = _redirection_error(topology, error)
            await self.disconnect(nowait=True)
            return retry_error

    return RoutedConnection
