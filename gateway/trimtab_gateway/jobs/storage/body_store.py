"""The interface of the two places for large bodies, and the names of those bodies."""

import re
import secrets
from collections.abc import AsyncIterator, Collection
from typing import Any, NamedTuple, Protocol
from urllib.parse import quote, unquote

from trimtab.queue import AsyncRequestQueue
from trimtab_gateway.jobs.formats import IN_REDIS, BodyFile

MAX_NAME_BYTES = 255
NAME = re.compile(rf"([0-9a-f]{{8}}|{IN_REDIS}),([\w.~%@:{{}}-]*),([\w.~%@:{{}}-]+),[0-9a-f]{{16}}")


class Owner(NamedTuple):
    """What a body belongs to: a job of a policy's queue, or a Redis key if the policy is empty."""

    policy: str
    id: str


def new_name(prefix: str, owner: Owner) -> str:
    """Return a unique name. It includes the owner, so that a body left by a crash can be traced."""
    return ",".join((prefix, *(quote(part, safe="@:{}") for part in owner), secrets.token_hex(8)))


def can_name(owner: Owner) -> bool:
    """Return whether an owner fits into a file name."""
    return len(new_name("0" * 8, owner)) <= MAX_NAME_BYTES


def owner_of(name: str) -> Owner:
    """Return the owner in a result of `new_name`."""
    _, policy, owner_id, _ = name.split(",")
    return Owner(unquote(policy), unquote(owner_id))


class Database(Protocol):
    """The Redis of the jobs."""

    redis: Any
    dormant: set[str]

    def key(self, *parts: str) -> str:
        """Return the name of a key that belongs to no policy."""

    def client(self, policy: str) -> Any:
        """Return the client for a policy's keys."""

    def list_nodes(self) -> list[Any]:
        """Return a client for each Redis server that holds jobs, starting with `redis`."""

    def jobs(self, policy: str) -> AsyncRequestQueue:
        """Return a policy's queue of jobs."""


class BodyStore(Protocol):
    """Holds bodies, which do not change once a job refers to them. Calls may raise `OSError` or `RedisError`."""

    async def create_name(self, owner: Owner) -> str:
        """Return the name for a new body."""

    async def write(self, name: str, data: bytes, offset: int, *, is_last: bool) -> None:
        """Write a part of a body."""

    def read(self, file: BodyFile, chunk_bytes: int) -> AsyncIterator[bytes]:
        """Yield a body in parts of at most this size. Raise `FileNotFoundError` if it is missing or incomplete."""

    async def disown(self, names: Collection[str]) -> None:
        """Allow other processes to adopt bodies that this one has written."""

    async def adopt(self) -> list[str]:
        """Return the bodies whose writers are done with them. Those of earlier calls may be left out."""

    async def delete(self, names: Collection[str]) -> None:
        """Delete those of these bodies that exist."""
