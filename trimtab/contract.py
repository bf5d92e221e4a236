"""Redis key names and document shapes: the one place where they are written down.

Everything that concerns one policy lives in one hash slot: `{namespace/name}` is the hash tag. Names and shapes here are
public; a change is an entry in CHANGELOG.md.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

DOCUMENT_VERSION = 1
"""`v` of the ranking document."""


FAILURE_REPORT_SECONDS = 30.0
"""A client's row in `Keys.inflight` reports an endpoint's failures (field "e") for this long after the last one."""
WANTED_SECONDS = 60
"""How long `Keys.wanted` holds: who waits longer says it again."""


@dataclass(frozen=True, slots=True)
class Keys:
    """The keys of one policy, by its key `namespace/name`."""

    policy: str

    def _key(self, suffix: str) -> str:
        return f"trimtab:{{{self.policy}}}:{suffix}"

    @property
    def ranking(self) -> str:
        """String, JSON: the ranked endpoints. Replaced whole; expires after the last-good time."""
        return self._key("ranking")

    @property
    def weights(self) -> str:
        """Sorted set: endpoint -> weight. `ZREVRANGE key 0 0` is the best endpoint."""
        return self._key("weights")

    @property
    def limit(self) -> str:
        """String, integer: requests that may be in flight, fleet-wide."""
        return self._key("limit")

    @property
    def overloaded(self) -> str:
        """String: seconds until what waits now is served, or `unknown`. Absent while the service can still be scaled."""
        return self._key("overloaded")

    @property
    def fence(self) -> str:
        """Hash `epoch`, `seq`: the newest publish that was accepted; never expires, so an older one is refused for ever."""
        return self._key("fence")

    @property
    def state(self) -> str:
        """String, JSON: what the controller remembers of the policy. Its own alone; the form may change with any version."""
        return self._key("state")

    @property
    def changed(self) -> str:
        """Pub/sub channel: the new `seq` after each publish."""
        return self._key("changed")

    @property
    def inflight(self) -> str:
        """Each client's own in-flight counts by endpoint; a heartbeat that expires with its client."""
        return self._key("inflight")

    @property
    def wanted(self) -> str:
        """String: when somebody last said that they wait for a server, seconds since the epoch; expires `WANTED_SECONDS` later."""
        return self._key("wanted")

    def queue(self, name: str) -> QueueKeys:
        """The keys of the request queue `name`."""
        return QueueKeys(self._key(f"queue:{name}"))


FORM = 3
"""Number of the form in which a queue's line and leases are stored. It is part of their keys, so that no release takes requests that it
cannot read. Forms 1 and 2 had the same names without a number; the scripts share the limit with their workers, and take over their requests.
"""


@dataclass(frozen=True, slots=True)
class QueueKeys:
    """The keys of one request queue, all in its policy's hash slot. docs/internals/queue.md describes what they hold, byte by byte.

    Those with a number are of one form; the others are the same for all.
    """

    prefix: str

    def _versioned_key(self, suffix: str) -> str:
        return f"{self.prefix}:{FORM}:{suffix}"

    @property
    def waiting(self) -> str:
        """Sorted set: request id -> its place: enqueued_us less the priority's head start. Its size is the backlog."""
        return self._versioned_key("waiting")

    @property
    def leases(self) -> str:
        """Sorted set: lease -> its expiry, ms. Its size is the number of requests in flight."""
        return self._versioned_key("leases")

    @property
    def requests(self) -> str:
        """Hash: request id -> payload, until the request is done, expired or cancelled, or purged from the dead letters."""
        return f"{self.prefix}:requests"

    @property
    def counters(self) -> str:
        """Hash: exact counters; `trimtab.queue.Counters` reads them. Its field `default_limit` is the controller's: what
        holds once the limit has expired.
        """
        return f"{self.prefix}:counters"

    @property
    def wake(self) -> str:
        """List of at most one element: an idle worker blocks on it."""
        return self._versioned_key("wake")

    @property
    def delayed(self) -> str:
        """Sorted set: request id -> when it may be tried again, ms."""
        return self._versioned_key("delayed")

    @property
    def deadlines(self) -> str:
        """Sorted set: request id -> deadline, ms; only requests that wait and have one."""
        return self._versioned_key("deadlines")

    @property
    def records(self) -> str:
        """Hash: id of a request in line -> what is known of it; none for a plain one, whose place says all."""
        return self._versioned_key("records")

    @property
    def due(self) -> str:
        """Sorted set: request id -> by when its result is wanted, ms; the line of work that can wait."""
        return self._versioned_key("due")

    @property
    def dead(self) -> str:
        """Sorted set: request id -> when it was given up, ms."""
        return f"{self.prefix}:dead"

    @property
    def reasons(self) -> str:
        """Hash: id of a dead letter -> `attempts:cost:priority:digest:most:ends_ms`, a line feed, and the reason."""
        return f"{self.prefix}:reasons"

    @property
    def places(self) -> str:
        """Hash with the field `places`: how the limit is shared with workers of earlier releases. For the scripts only."""
        return self._versioned_key("places")

    @property
    def waited(self) -> str:
        """Set: ids that a caller waits for."""
        return self._versioned_key("waited")

    @property
    def called_off(self) -> str:
        """Set: leases whose requests were called off."""
        return self._versioned_key("called_off")

    @property
    def results(self) -> str:
        """Set: names of hashes, which are kept under `results` and `:name`: request id -> `state digest stamp`, a line feed, and the
        result or the reason. A name is `ttl_ms:0` or `ttl_ms:1`: results that are kept for the same time share two hashes that take turns.
        """
        return self._versioned_key("results")

    @property
    def waiters(self) -> str:
        """Channels `waiters` and `:id`: the end of a request that somebody waits for."""
        return f"{self.prefix}:waiters"

    @property
    def cancelled(self) -> str:
        """Channel: the id of each request that is called off while a worker has it."""
        return f"{self.prefix}:cancelled"

    @property
    def busy(self) -> tuple[str, ...]:
        """Without any of these there is nothing to do, whatever release it came from."""
        earlier = (self.earlier_waiting, self.earlier_leases, f"{self.prefix}:delayed")
        return self.waiting, self.leases, self.delayed, self.due, *earlier

    @property
    def earlier_waiting(self) -> str:
        """Sorted set: what producers of earlier releases put in line."""
        return f"{self.prefix}:waiting"

    @property
    def earlier_leases(self) -> str:
        """Sorted set: what workers of earlier releases have in hand, and one more lease for the places that are held here."""
        return f"{self.prefix}:leases"

    @property
    def earlier_wake(self) -> str:
        """List: like `wake`, from earlier releases. Idle workers block on both."""
        return f"{self.prefix}:wake"

    def script_keys(self, limit: str) -> tuple[str, ...]:
        """KEYS of the queue's scripts; `limit` is `Keys.limit` of the policy. They make the others of the first: each one costs Redis time."""
        return self.prefix, limit


class InvalidDocument(ValueError):
    """Text that is no ranking document of this version. The message says what is wrong with it."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One row of a ranking. Seconds and ratios; None where nothing is known. `weight` is 0 when `state` is `ejected`."""

    endpoint: str
    instance: str
    rank: int
    weight: float
    state: str
    age: float | None = None
    latency: float | None = None
    cpu: float | None = None
    memory: float | None = None
    why: str = ""


@dataclass(frozen=True, slots=True)
class Ranking:
    """One ranking document: best endpoint first, weights sum to 1. `published_at` is seconds since the epoch."""

    policy: str
    seq: int
    published_at: float
    valid_for: float
    limit: int | None
    panic: bool
    endpoints: tuple[Endpoint, ...]
    retry_after: float | None = None
    """Seconds; None unless the service is overloaded."""
    asleep: bool = False
    """Whether it has no server because nobody asked for one, and gets one for who waits (`Keys.wanted`)."""
    wake_seconds: float | None = None
    """How long that takes, by the last times; None when that is not known, or it does not sleep."""
    utilisation: float | None = None
    """How full the servers are on average: 0 idle, 1 full. None when they do not tell."""


def _as_json(document: Any) -> str:
    return json.dumps(document, ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def ranking_document(
    *,
    policy: str,
    seq: int,
    published_at: float,
    valid_for: float,
    limit: int | None,
    panic: bool,
    endpoints: Iterable[Endpoint],
    retry_after: float | None = None,
    asleep: bool = False,
    wake_seconds: float | None = None,
    utilisation: float | None = None,
    write: Callable[[Any], str] = _as_json,
) -> str:
    """The ranking document as text; the same arguments give the same bytes.

    Args:
        write: makes JSON of it.

    Raises:
        ValueError: a number is not finite.
    """
    document = {
        "v": DOCUMENT_VERSION,
        "policy": policy,
        "seq": seq,
        "published_at": published_at,
        "valid_for": valid_for,
        "limit": limit,
        "panic": panic,
        **({} if retry_after is None else {"retry_after": retry_after}),
        **({"asleep": True} if asleep else {}),
        **({} if wake_seconds is None else {"wake_seconds": wake_seconds}),
        **({} if utilisation is None else {"utilisation": utilisation}),
        "endpoints": [
            {
                "endpoint": row.endpoint,
                "instance": row.instance,
                "rank": row.rank,
                "weight": row.weight,
                "state": str(row.state),
                "age": row.age,
                "latency": row.latency,
                "cpu": row.cpu,
                "memory": row.memory,
                "why": str(row.why),
            }
            for row in endpoints
        ],
    }
    return write(document)


def parse_ranking(text: str | bytes) -> Ranking:
    """The ranking in a document. Fields that this version does not know are ignored.

    Raises:
        InvalidDocument: no JSON, another `v`, a field that is missing or has the wrong type.
    """
    try:
        document = json.loads(text)
    except ValueError as error:
        raise InvalidDocument(f"no JSON: {error}") from None
    if not isinstance(document, dict):
        raise InvalidDocument("no JSON object")
    if document.get("v") != DOCUMENT_VERSION:
        raise InvalidDocument(f"version {document.get('v')!r} is not {DOCUMENT_VERSION}")
    rows = document.get("endpoints")
    if not isinstance(rows, list):
        raise InvalidDocument("endpoints is no list")
    limit = _number_field(document, "limit", optional=True)
    return Ranking(
        policy=_string_field(document, "policy"),
        seq=int(_number_field(document, "seq") or 0),
        published_at=_number_field(document, "published_at") or 0.0,
        valid_for=_number_field(document, "valid_for") or 0.0,
        limit=None if limit is None else int(limit),
        panic=document.get("panic") is True,
        endpoints=tuple(_parse_endpoint(row) for row in rows),
        retry_after=_number_field(document, "retry_after", optional=True),
        asleep=document.get("asleep") is True,
        wake_seconds=_number_field(document, "wake_seconds", optional=True),
        utilisation=_number_field(document, "utilisation", optional=True),
    )


def _parse_endpoint(row: Any) -> Endpoint:
    if not isinstance(row, dict):
        raise InvalidDocument("an endpoint is no object")
    weight = _number_field(row, "weight") or 0.0
    if weight < 0:
        raise InvalidDocument(f"weight {weight} is negative")
    return Endpoint(
        endpoint=_string_field(row, "endpoint"),
        instance=_string_field(row, "instance"),
        rank=int(_number_field(row, "rank") or 0),
        weight=weight,
        state=_string_field(row, "state"),
        age=_number_field(row, "age", optional=True),
        latency=_number_field(row, "latency", optional=True),
        cpu=_number_field(row, "cpu", optional=True),
        memory=_number_field(row, "memory", optional=True),
        why=_string_field(row, "why") if "why" in row else "",
    )


def _string_field(mapping: Mapping[str, Any], name: str) -> str:
    value = mapping.get(name)
    if not isinstance(value, str):
        raise InvalidDocument(f"{name} is no text")
    return value


def _number_field(mapping: Mapping[str, Any], name: str, *, optional: bool = False) -> float | None:
    value = mapping.get(name)
    if value is None and optional:
        return None
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        raise InvalidDocument(f"{name} is no finite number")
    return value
