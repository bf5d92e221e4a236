"""Publish a policy's ranking, weights and limit to Redis in one atomic, fenced and expiring step."""

import json
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from hashlib import sha1
from importlib.resources import files
from typing import Any, NamedTuple, cast

import redis
from pydantic_core import to_json
from redis.exceptions import NoScriptError

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.contract import Endpoint, InvalidDocument, Keys, parse_ranking, ranking_document
from trimtab_common.errors import LostLease, Rejected
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.clients.redis import SYSTEM, redis_errors, translate_redis_error
from trimtab_controller.clients.state_codec import encode_state
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.plan import Publish
from trimtab_controller.model.state import PolicyState, retain_only

ATTEMPTS = 5
PIPELINE_SIZE = 100
"""The number of policies that are written in one round trip."""
REFUSED_SECONDS = 30.0
"""After Redis has refused a leader's epoch for this long, the stored epoch is stale: a newer leader would hold the
Lease.
"""
SCRIPT = files(__package__).joinpath("publish.lua").read_text(encoding="utf-8")


@dataclass(frozen=True, slots=True)
class _LastPublish:
    """This replica's last publish of a policy: its epoch, sequence number, ranking and the ranking's SHA-1."""

    epoch: int
    seq: int
    ranking: Publish
    digest: str


class _Message(NamedTuple):
    """The keys and arguments of one call of `publish.lua`, and its ranking's SHA-1; empty if it has none."""

    keys: list[str]
    arguments: list[Any]
    digest: str


class _Reply(NamedTuple):
    """The reply of `publish.lua`, with the SHA-1 of the ranking that was sent."""

    digest: str
    verdict: str
    epoch: int
    seq: int
    has_ranking: bool


class Publisher:
    """Publishes to Redis, tracking each policy's sequence number. Redis failures raise `DependencyError`."""

    def __init__(self, client: redis.Redis, clock: Clock = SYSTEM_CLOCK) -> None:
        self._client = client
        self._clock = clock
        self._script = client.register_script(SCRIPT)  # sends itself anew after SCRIPT FLUSH and restarts
        self._seq: dict[str, int] = {}
        self._last: dict[str, _LastPublish] = {}
        self._sent: dict[str, tuple[_Message, Any]] = {}
        """Policy -> what `send` has sent, and the reply."""
        self._refused: dict[str, tuple[int, float]] = {}
        """Policy -> the epoch that Redis refuses, and since when."""
        self.foreign: dict[str, str] = {}
        """Policy -> the key that its last publish found written by something else, and replaced."""
        self.has_ranking: dict[str, bool] = {}
        """Policy -> whether its last publish wrote or renewed a ranking."""

    def send(self, wanted: Iterable[tuple[str, Publish]], *, at: float, fence: Fence) -> None:
        """Send several policies' publishes in one round trip. `publish` then consumes each reply."""
        self._sent, pipeline = {}, self._client.pipeline(transaction=False)
        messages = {policy: self._message(policy, publish, at, fence) for policy, publish in wanted}
        for message in messages.values():
            pipeline.evalsha(self._script.sha, len(message.keys), *message.keys, *message.arguments)
        with redis_errors():
            replies = pipeline.execute(raise_on_error=False)
        self._sent = {policy: (messages[policy], reply) for policy, reply in zip(messages, replies, strict=True)}

    def publish(self, policy: str, publish: Publish, *, at: float, fence: Fence) -> int:
        """Publish one policy's ranking and limit, retrying if the sequence number is stale, and return that number.

        Args:
            at: when it was decided, seconds since the epoch.

        Returns:
            Its seq, higher than any before, whichever replica published that.

        Raises:
            LostLease: this replica may not act, or Redis has seen a newer epoch.
            DependencyError: Redis did not do it.
        """
        keys, last, foreign = Keys(policy), self._last.get(policy), ""
        for _ in range(ATTEMPTS):
            if not fence.valid():
                raise LostLease(f"{policy}: this replica does not lead")
            if foreign and last is not None and publish.endpoints is None:  # what stands must not stay
                publish = replace(publish, endpoints=last.ranking.endpoints, panic=last.ranking.panic)
            sent = self._seq.get(policy, 0) + 1
            digest, verdict, epoch, seq, has_ranking = self._reply(policy, publish, at, fence, foreign=bool(foreign))
            self._seq[policy] = seq
            if verdict == "ok":
                self._refused.pop(policy, None)
                self.foreign[policy] = foreign
                self.has_ranking[policy] = has_ranking
                if publish.endpoints is not None:
                    self._last[policy] = _LastPublish(epoch, seq, publish, digest)
                elif last is not None:
                    self._last[policy] = replace(last, epoch=epoch, seq=seq, digest=digest or last.digest)
                self._clear_wake_request(keys, publish)
                return seq
            if verdict == "epoch":
                if not self._refused_for_long(policy, fence):
                    raise LostLease(f"{policy}: Redis has seen epoch {epoch}, this replica's is {fence.epoch}")
                with redis_errors():
                    self._client.hdel(keys.fence, "epoch")
            # The very seq that was sent may be from a message before, whose reply was lost.
            if verdict != "seq" or (last is not None and epoch == last.epoch and seq > sent):
                foreign = keys.ranking if verdict == "ranking" else keys.fence
        raise Rejected(
            SYSTEM,
            f"{policy}: something else publishes this policy at the same time (seq is at {seq}). "
            "See which: kubectl get deploy -A -l app.kubernetes.io/name=trimtab",
        )

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the state of every policy whose key is not in `kept`."""
        retain_only(kept, self._seq, self._last, self._refused, self.foreign, self.has_ranking)

    def remember_hpa(self, policy: str, mark: str) -> None:
        """Store the fingerprint of the policy's HPA in Redis, so that its deletion is recognized later."""
        with redis_errors():
            self._client.hset(Keys(policy).fence, "hpa", mark)

    def remember(self, states: Sequence[tuple[LoadPolicy, PolicyState]]) -> None:
        """Store each policy's state in Redis, expiring with its ranking.

        This is not fenced: readers take the newer of two states, and the next tick overwrites both.
        """
        for first in range(0, len(states), PIPELINE_SIZE):
            pipeline = self._client.pipeline(transaction=False)
            for policy, memory in states[first : first + PIPELINE_SIZE]:
                text = encode_state(policy.key, memory)
                pipeline.set(Keys(policy.key).state, text, px=round(policy.spec.valid_for * 1000))
            with redis_errors():
                pipeline.execute()

    def _clear_wake_request(self, keys: Keys, publish: Publish) -> None:
        """Delete a wake request that a published ranking has answered."""
        if publish.clears_wake_request:
            with redis_errors():
                self._client.delete(keys.wanted)

    def _refused_for_long(self, policy: str, fence: Fence) -> bool:
        """Return whether Redis has been refusing this epoch for at least `REFUSED_SECONDS`."""
        epoch, since = self._refused.get(policy, (None, 0.0))
        if epoch != fence.epoch:
            since = self._clock.monotonic()
            self._refused[policy] = fence.epoch, since
        return self._clock.monotonic() - since >= REFUSED_SECONDS

    def _reply(self, policy: str, publish: Publish, at: float, fence: Fence, *, foreign: bool) -> _Reply:
        """Run the publish script, or take its pipelined reply."""
        reply: Any
        message, reply = self._sent.pop(policy, (None, None))
        if message is None or isinstance(reply, NoScriptError):
            message = self._message(policy, publish, at, fence, foreign=foreign)
            with redis_errors():
                reply = self._script(keys=message.keys, args=message.arguments)
        if isinstance(reply, Exception):
            raise translate_redis_error(reply)
        return _Reply(message.digest, str(reply[0]), int(reply[1]), int(reply[2]), any(reply[3:]))

    def _message(self, policy: str, publish: Publish, at: float, fence: Fence, *, foreign: bool = False) -> _Message:
        """Build the publish script's keys and arguments. `foreign` replaces a ranking that someone else has written."""
        keys, seq, last = Keys(policy), self._seq.get(policy, 0), self._last.get(policy)
        stands = last.digest if last is not None and last.seq == seq and not foreign else ""
        limit = "" if publish.limit is None else str(publish.limit)
        if publish.limit_carried:
            limit = "keep" if publish.limit else ""
        names = [keys.ranking, keys.weights, keys.limit, keys.fence, keys.overloaded]
        default = ""
        if publish.queue is not None and publish.default_limit is not None:
            default = str(publish.default_limit)
            names.append(keys.queue(publish.queue).counters)
        document = _ranking_json(policy, publish, seq + 1, at)
        if not document and publish.amends_ranking:
            with redis_errors():
                stored: Any = self._client.get(keys.ranking)
            document = _amended_json(stored or "", publish, seq + 1)
        lifetime = round(publish.valid_for_seconds * 1000)
        arguments = [fence.epoch, seq + 1, lifetime, keys.changed, limit, default, _overload_value(publish), stands]
        digest = sha1(document.encode(), usedforsecurity=False).hexdigest() if document else ""
        return _Message(names, [*arguments, document], digest)


def _ranking_json(policy: str, publish: Publish, seq: int, at: float) -> str:
    """Serialize the ranking document, or return an empty string if the publish has no ranking."""
    if publish.endpoints is None:
        return ""
    return ranking_document(
        policy=policy,
        seq=seq,
        published_at=at,
        valid_for=publish.valid_for_seconds,
        limit=publish.limit,
        panic=publish.panic,
        endpoints=cast("Iterable[Endpoint]", publish.endpoints),  # with reasons, whose text is made there
        retry_after=None if publish.overload is None else publish.overload.retry_after_seconds,
        asleep=publish.asleep,
        wake_seconds=publish.wake_seconds,
        startup_seconds=publish.startup_seconds,
        loading=publish.loading,
        utilisation=publish.utilisation,
        settings=publish.settings,
        write=_as_json,
    )


def _amended_json(stored: str, publish: Publish, seq: int) -> str:
    """Return a stored ranking with the publish's settings and without its dropped rows; empty if it is invalid."""
    try:
        old_settings = parse_ranking(stored).gateway_settings.as_document()
    except InvalidDocument:
        return ""
    document = {name: value for name, value in json.loads(stored).items() if name not in old_settings}
    document |= {"seq": seq, "limit": publish.limit, **publish.settings.as_document()}
    if publish.dropped:
        document["endpoints"] = _without_rows(document["endpoints"], publish.dropped)
    return _as_json(document)


def _without_rows(rows: Sequence[dict[str, Any]], dropped: Collection[str]) -> list[dict[str, Any]]:
    """Remove some instances' rows, and scale the other weights to a sum of 1. Return nothing if no weight is left."""
    kept = [row for row in rows if row["instance"] not in dropped]
    total = sum(row["weight"] for row in kept)
    if total <= 0.0:
        return []
    return [row | {"rank": rank, "weight": row["weight"] / total} for rank, row in enumerate(kept, start=1)]


def _as_json(document: Any) -> str:
    """Serialize a document to JSON eight times faster than `json.dumps`, still rejecting NaN and infinity."""
    text = to_json(document).decode()
    if "NaN" in text or "Infinity" in text:
        json.dumps(document, allow_nan=False)
    return text


def _overload_value(publish: Publish) -> str:
    """Return the value of the `overloaded` key: the retry time in seconds, `unknown`, or empty without an overload."""
    if publish.overload is None:
        return ""
    seconds = publish.overload.retry_after_seconds
    return "unknown" if seconds is None else f"{seconds:.1f}"
