"""The wire protocol of the queue's Lua scripts: settings, argument encoding and reply parsing. It does no I/O."""

import hashlib
import itertools
import math
import os
import random
import re
import secrets
import socket
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from functools import cache
from importlib.resources import files
from typing import Any, Literal

from trimtab._clock import SYSTEM_CLOCK
from trimtab._duration import parse_duration
from trimtab.contract import Keys
from trimtab.errors import (
    IdReused,
    QueueError,
    QueueFull,
    RedisFull,
    RequestCancelled,
    RequestDead,
    RequestExpired,
    UnknownRequest,
)
from trimtab.queue.job import DeadLetter, Job, Reject, Retry

MAX_BATCH = 500
"""Requests per call, bounded by Lua's `unpack` and by how long a script may block Redis."""
MAX_ID_BYTES = 200
MAX_PRIORITY = 1000
MAX_COST = 1_000_000
MAX_REASON_CHARACTERS = 1000
"""Of a pause, because each inspection reads it."""

MAX_DUE_SECONDS = 366 * 86_400.0
type Time = float | str | timedelta | datetime
"""A point in time: seconds from now, a duration such as `8h`, a timedelta, or a date."""
type Verb = Literal[b"done", b"retry", b"again", b"dead", b"failed", b"back"]
type Settlement = tuple[Verb, Job, bytes]


@dataclass(frozen=True, slots=True)
class Script:
    """A Lua script and the SHA-1 under which Redis caches it."""

    name: str
    text: bytes
    sha: bytes


@cache
def script(name: str) -> Script:
    """Read `trimtab/lua/NAME.lua` and the parts that it includes, once."""
    folder = files("trimtab") / "lua"
    text = re.sub(
        rb"^ *-- include (\w+\.lua)$",
        lambda part: (folder / part[1].decode()).read_bytes(),
        (folder / f"{name}.lua").read_bytes(),
        flags=re.MULTILINE,
    )
    return Script(name, text, hashlib.sha1(text, usedforsecurity=False).hexdigest().encode())


@dataclass(slots=True, unsafe_hash=True)
class Request:
    """One request of `enqueue_many`. See `enqueue` for the other fields.

    Attributes:
        lane: a name by which `AsyncRequestQueue.take_from` finds the request.
        digest: 16 hex digits that identify the payload of a repeated `id`, if equal requests can differ in their bytes.
    """

    payload: bytes
    id: str | None = None
    priority: int = 0
    deadline: float | None = None
    cost: int = 1
    due: Time | None = None
    lane: str = ""
    digest: str = ""


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of a queue. Its producers and workers should use the same values."""

    default_limit: int
    lease_seconds: float
    max_length: int | None
    max_attempts: int
    result_ttl_seconds: float
    priority_seconds: float
    backoff_seconds: float
    timeout_seconds: float
    max_dead_letters: int
    dead_letter_ttl_seconds: float
    outage_seconds: float = 300.0
    lease_helper: bool = True

    def __post_init__(self) -> None:
        """Raise ValueError for a setting that is out of range."""
        for name, minimum in (
            *(("default_limit", 0), ("lease_seconds", 0.1), ("max_attempts", 1), ("result_ttl_seconds", 1)),
            *(("priority_seconds", 0), ("backoff_seconds", 0), ("timeout_seconds", 0.01)),
            *(("max_dead_letters", 0), ("dead_letter_ttl_seconds", 1), ("outage_seconds", 0)),
        ):
            value = getattr(self, name)
            if not minimum <= value < math.inf:
                raise ValueError(f"{name} is {value}; it must be at least {minimum}")
        if self.max_length is not None and self.max_length < 1:
            raise ValueError(f"max_length is {self.max_length}; it must be at least 1, or None for no bound")

    def backoff(self, attempt: int) -> float:
        """Return the delay in seconds after a failed attempt: exponential, capped at 60, with ±50% jitter."""
        return min(60.0, self.backoff_seconds * 2.0 ** min(attempt - 1, 99)) * random.uniform(0.5, 1.5)  # noqa: S311 - jitter


def _encode_int(value: float) -> bytes:
    """Encode a number as decimal bytes, truncating it to an integer."""
    return b"%d" % value


def _encode_attributes(request: Request) -> bytes:
    """Validate a request's priority, deadline, cost and due time, and encode them with its payload digest."""
    if not 1 <= request.cost <= MAX_COST:
        raise ValueError(f"cost is {request.cost}; it must be 1 to {MAX_COST}")
    if not -MAX_PRIORITY <= request.priority <= MAX_PRIORITY:
        raise ValueError(f"priority is {request.priority}; it must be -{MAX_PRIORITY} to {MAX_PRIORITY}")
    wait_ms = 0
    if request.deadline is not None:
        if not 0 < request.deadline < math.inf:
            raise ValueError(f"deadline is {request.deadline}; it is in seconds from now, above 0")
        wait_ms = max(1, math.ceil(request.deadline * 1000))
    if request.digest and not re.fullmatch("[0-9a-f]{16}", request.digest):
        raise ValueError(f"digest is {request.digest!r}; it must be 16 hex digits in lower case")
    digest = "0" if request.id is None else request.digest or hashlib.sha256(request.payload).hexdigest()[:16]
    attributes = b"%d %d %d %b" % (request.priority, wait_ms, request.cost, digest.encode())
    if request.due is None:
        return attributes
    due = parse_delay_seconds(request.due)
    if due is None or due > MAX_DUE_SECONDS:
        raise ValueError(
            f"due is {request.due!r}; it is seconds from now, such as 3600 or '8h', a timedelta or a datetime, "
            "at most a year ahead"
        )
    return b"%b %d" % (attributes, math.ceil(due * 1000))


class Protocol:
    """The encoder of script arguments for one queue."""

    def __init__(self, policy: str, name: str, settings: Settings) -> None:
        if not policy or any(character in policy for character in "{}"):
            raise ValueError(f"policy is {policy!r}; it must be namespace/name, with no braces")
        keys = Keys(policy)
        self.name = name
        self.settings = settings
        self.keys = keys.queue(name)
        self.limit = keys.queue_limit(name)
        self.changed = keys.changed
        self.all_keys = tuple(key.encode() for key in self.keys.script_keys(self.limit))
        self.default_limit = _encode_int(settings.default_limit)
        self.lease_ms = _encode_int(settings.lease_seconds * 1000)
        self.aging_us = _encode_int(settings.priority_seconds * 1e6)
        # The settings are one argument: each one costs Redis as much as a third of a command.
        self._enqueue_settings = b" ".join(
            (b"0", self.default_limit, _encode_int(settings.max_length or 0), self.aging_us)
        )
        self._next_settings = b" ".join(
            (
                *(self.lease_ms, self.default_limit, _encode_int(settings.result_ttl_seconds * 1000)),
                *(_encode_int(settings.max_attempts), self.aging_us, _encode_int(settings.max_dead_letters)),
                _encode_int(settings.dead_letter_ttl_seconds * 1000),
            )
        )
        self._prefix = secrets.token_hex(4).encode() + b"."
        self._calls = itertools.count()
        self._host = re.sub(r"[^A-Za-z0-9.-]", "-", socket.gethostname())[:64].encode()

    def enqueue(self, requests: Sequence[Request]) -> tuple[list[bytes], list[str]]:
        """Validate requests, and return the `enqueue` script's arguments and the request ids.

        Missing ids are generated here, so that a retried call uses the same ones.
        """
        if len(requests) > MAX_BATCH:
            raise ValueError(f"{len(requests)} requests in one call; at most {MAX_BATCH}")
        arguments = [self._enqueue_settings]
        ids = []
        for request in requests:
            given_id = request.id
            if given_id is not None and not isinstance(given_id, str):
                raise TypeError(f"id {given_id!r} must be a string, not {type(given_id).__name__}")
            raw = os.urandom(16).hex().encode() if given_id is None else given_id.encode()
            if given_id is not None and not (0 < len(raw) <= MAX_ID_BYTES and given_id.isprintable()):
                raise ValueError(f"id {given_id!r} must be 1 to {MAX_ID_BYTES} bytes of printable text")
            if not isinstance(request.payload, bytes):
                raise TypeError(f"payload must be bytes, not {type(request.payload).__name__}; to_json() makes some")
            attributes = b""
            plain = request.deadline is None and request.due is None and not request.lane
            if given_id is not None or request.priority or request.cost != 1 or not plain:
                attributes = _encode_attributes(request)
                if request.lane:
                    attributes += b" @" + request.lane.encode()
                if given_id is not None:
                    mark_repeated(arguments)
            arguments += (raw, request.payload, attributes)
            ids.append(raw.decode())
        return arguments, ids

    def check_accepted(self, reply: Any) -> None:
        """Raise `QueueFull` or `IdReused` if the `enqueue` script's reply is a refusal."""
        if isinstance(reply, bytes):
            return
        if reply[0] == b"reused":
            raise IdReused(tuple(name.decode() for name in reply[1:]))
        if reply[0] == b"full":
            raise QueueFull(self.name, int(reply[2]), int(reply[1]) / 1000)
        if reply[0] == b"memory":
            raise RedisFull(self.name, int(reply[1]))

    def cancel(self, ids: Sequence[bytes]) -> list[bytes]:
        """Build the arguments of the `cancel` script."""
        return [b"", _encode_int(self.settings.result_ttl_seconds * 1000), *ids]

    def nonce(self) -> bytes:
        """Return a globally unique id for one script call. It includes the process id and host name."""
        return b"%b%x.%x.%b" % (self._prefix, os.getpid(), next(self._calls), self._host)

    def next(
        self, n: int, settlements: Sequence[Settlement], back: Sequence[Settlement] = (), alone: bool = False
    ) -> list[bytes]:
        """Build the arguments of the `next` script, which settles these jobs and leases up to `n` more."""
        if not 0 <= n <= MAX_BATCH or len(settlements) > MAX_BATCH:
            raise ValueError(f"{n} to take and {len(settlements)} to settle; each must be 0 to {MAX_BATCH}")
        arguments = [b"0 %d %d %b" % (n, alone, self._next_settings), self.nonce()]
        for verb, job, value in (*settlements, *back):
            is_whole = verb == b"done" and not job.lost  # a handler that sees `lost` may return early
            arguments += (b"whole" if is_whole else verb, job.key, value)
        return arguments

    def failure(self, job: Job, reason: object, retry: bool, after_seconds: object) -> Settlement:
        """Build the settlement of a failed attempt: a delayed retry, or a dead letter if `retry` is false.

        This never raises. An invalid `after_seconds` is noted in the reason, and the default backoff applies.
        """
        message = safe_str(reason)
        if not retry:
            return b"dead", job, message.encode(errors="replace")
        delay = None if after_seconds is None else parse_delay_seconds(after_seconds)
        if delay is None:
            delay = self.settings.backoff(job.attempt)
            if after_seconds is not None:
                shown = safe_str(after_seconds)[:100]
                message += f" (after_seconds is {shown!r}, not a duration: the default backoff was used)"
        return b"retry", job, f"{math.ceil(delay * 1000)}:{message}".encode(errors="replace")

    def outcome(self, job: Job, error: BaseException) -> Settlement:
        """Build the settlement for a handler's exception: a dead letter for `Reject`, otherwise a retry."""
        message = safe_str(error)
        if isinstance(error, Reject):
            return self.failure(job, message or "rejected", retry=False, after_seconds=None)
        if isinstance(error, Retry):
            return self.failure(job, message, retry=True, after_seconds=getattr(error, "after_seconds", None))
        return self.failure(job, f"{type(error).__name__}: {message}", retry=True, after_seconds=None)


MAX_DELAY_SECONDS = 1e10
"""About 300 years. Larger delays are treated as invalid."""


def safe_str(value: object) -> str:
    """Return `str(value)`, or a placeholder if its `__str__` raises."""
    try:
        return str(value)
    except BaseException as error:  # noqa: BLE001 - the request must be settled whatever user code raises
        return f"a {type(value).__name__} without a text: its __str__ raised {type(error).__name__}"


def parse_delay_seconds(value: Any) -> float | None:
    """Convert a number, duration string, timedelta or date to seconds from now, or return None if it is invalid.

    Dates may be datetimes, ISO 8601 or HTTP dates. A time in the past gives 0.
    """
    try:
        if isinstance(value, timedelta):
            value = value.total_seconds()
        elif isinstance(value, bytes):
            value = value.decode()
        if isinstance(value, str) and "," in value:  # Tue, 22 Dec 2026 20:00:00 GMT
            value = parsedate_to_datetime(value)
        elif isinstance(value, str) and ":" in value:  # 2026-12-22T20:00:00Z
            value = datetime.fromisoformat(value.strip())
        elif isinstance(value, str) and value.strip()[-1:].isalpha():  # 8h
            value = parse_duration(value)
        if isinstance(value, datetime):
            now = datetime.fromtimestamp(SYSTEM_CLOCK.time(), UTC if value.tzinfo else None)
            value = (value - now).total_seconds()
        number = float(value)
    except Exception:  # noqa: BLE001 - a handler's own class may raise anything
        return None
    return max(0.0, number) if number < MAX_DELAY_SECONDS and number != -math.inf else None


def mark_repeated(arguments: list[bytes]) -> None:
    """Set the flag in a script's arguments, in place, that says an earlier attempt may have been executed."""
    arguments[0] = b"1" + arguments[0][1:]


def completion(job: Job, result: bytes | None) -> Settlement:
    """Build the settlement that completes a job with this result.

    Raises:
        TypeError: the result is neither bytes nor None.
    """
    if result is not None and not isinstance(result, bytes):
        raise TypeError(f"a result must be bytes or None, not {type(result).__name__}; to_json() makes some")
    return b"done", job, result or b""


def failed_result(job: Job, reason: str, result: bytes) -> Settlement:
    """Build the settlement that stores a result, and keeps the job as a dead letter, so that it can be requeued."""
    return b"failed", job, b"%b\n%b" % (" ".join(reason.split()).encode(errors="replace"), result)


def noted_retry(job: Job, reason: str, note: bytes, after_seconds: float) -> Settlement:
    """Build the settlement that counts an attempt without a limit, and stores its reason and a note of one line."""
    return b"again", job, b"%d:%b\n%b" % (math.ceil(after_seconds * 1000), note, encode_reason(reason))


def encode_reason(reason: str) -> bytes:
    """Encode the reason for a pause or a retry."""
    return reason[:MAX_REASON_CHARACTERS].encode(errors="replace")


def release(job: Job, after_seconds: float = 0.0) -> Settlement:
    """Build the settlement that returns a job to the queue after a delay, without counting its attempt."""
    if not 0 <= after_seconds < MAX_DELAY_SECONDS:
        raise ValueError(f"after_seconds is {after_seconds}; it must be a finite number, at least 0")
    return b"back", job, _encode_int(math.ceil(after_seconds * 1000)) if after_seconds else b""


def parse_jobs(reply: Any) -> list[Job]:
    """Return the newly leased jobs in a reply of the `next` script."""
    return [Job(reply[i], reply[i + 1]) for i in range(2, len(reply), 2)]


def is_redis_full(reply: Any) -> bool:
    """Return whether the `next` script leased nothing because results have taken Redis past `maxmemory`."""
    return bool(reply[1].endswith(b"F"))


def lost_ids(reply: Any, settlements: Sequence[Settlement]) -> tuple[str, ...]:
    """Return the ids of the settled jobs whose lease had already expired, from a reply of the `next` script."""
    flags = reply[1]
    if 48 not in flags:  # ord("0")
        return ()
    return tuple(job.id for flag, (_, job, _) in zip(flags, settlements, strict=False) if flag == 48)


def parse_result(request_id: str, reply: Any) -> bytes | None:
    """Return the result in a reply of the `look` script, or None while the request is pending.

    Raises:
        QueueError: the request is dead, expired, cancelled or unknown; each has its own subclass.
    """
    state, text = reply
    if state == b"done":
        return bytes(text)
    if state == b"pending":
        return None
    if state == b"dead":
        raise RequestDead(request_id, text.decode(errors="replace"))
    if state == b"expired":
        raise RequestExpired(request_id)
    if state == b"cancelled":
        raise RequestCancelled(request_id)
    if state == b"unknown":
        raise UnknownRequest(request_id)
    raise QueueError(
        f"request {request_id} has a result of an unknown form, {state!r}: another version of trimtab wrote it"
    )


def id_batches(ids: Iterable[str]) -> Iterator[list[bytes]]:
    """Yield the ids, encoded, in lists of at most `MAX_BATCH`."""
    if isinstance(ids, str):
        raise TypeError(f"ids must be a list of ids, not the string {ids!r}")
    named = (name.encode() for name in ids)
    while part := list(itertools.islice(named, MAX_BATCH)):
        yield part


def pages(offset: int, count: int) -> Iterator[tuple[int, int]]:
    """Split a range into (offset, count) pages of at most `MAX_BATCH` items."""
    for first in range(offset, offset + count, MAX_BATCH):
        yield first, min(MAX_BATCH, offset + count - first)


def parse_dead_letters(reply: Any) -> list[DeadLetter]:
    """Parse the dead letters in a reply of the `dead` script's `list` command."""
    rows: Iterable[Any] = zip(*[iter(reply)] * 5, strict=True)
    return [
        DeadLetter(name.decode(), float(died) / 1000, int(attempts), reason.decode(errors="replace"), payload)
        for name, died, attempts, reason, payload in rows
    ]
