"""An in-memory Redis that stores the controller's writes and returns corrupted values for hostile teams' keys."""

import json
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any

import redis
from support.fuzz.mutation import TEXTS, mutate

from trimtab.queue.counters import TOTALS
from trimtab_controller.act.publish import SCRIPT as PUBLISH_SCRIPT
from trimtab_controller.limiter.redis import SCRIPT as LIMIT_SCRIPT

WRONG_TYPE = redis.ResponseError("WRONGTYPE Operation against a key holding the wrong kind of value")


class FakeRedis:
    """Redis keys and their text values. `hostile` lists the policies whose replies may be corrupted."""

    def __init__(self, rng: Random, hostile: frozenset[str]) -> None:
        self._rng, self._hostile = rng, hostile
        self.values: dict[str, Any] = {}
        self.published: dict[str, list[Any]] = {}
        self.ticks = 0
        self.fuzzed_responses = 0

    def reply(self, command: str, key: str, *arguments: Any) -> Any:
        """Return the reply to one pipelined command."""
        benign = self._benign_reply(command, key, *arguments)
        policy = key.partition("{")[2].partition("}")[0]
        self.fuzzed_responses += policy in self._hostile
        return (
            benign
            if command == "set" or policy not in self._hostile or self._rng.random() < 0.6
            else self._maybe_mutate(command, benign)
        )

    def _benign_reply(self, command: str, key: str, *arguments: Any) -> Any:
        if command in ("zcard", "hexists"):
            return {"zcard": 3, "hexists": True}[command]
        if command == "set":
            _check_sendable(arguments)
            self.values[key] = arguments[0]
            return True
        if command == "eval":
            done, seconds = 100.0 * self.ticks, 15.0 * self.ticks
            counters = {
                "at": 1e3 * seconds,
                "inflight_ms": 3e3 * seconds,
                "starts": done,
                "completions": done,
                "since": 1,
            }
            named = [text for name, value in counters.items() for text in (name, f"{value:.0f}")]
            return [int(1e3 * seconds), 20, 3, 0, 3, 0, "0", *named, "service:20", f"{done:.0f}"]
        if command == "counters":
            totals = {"at": 15e3 * self.ticks, "inflight_ms": 45e3 * self.ticks, "completions": 100.0 * self.ticks}
            fields = {b"totals": struct.pack(f"<{len(TOTALS)}d", *(totals.get(name, 0.0) for name in TOTALS))}
            return [fields.get(name, b"1") for name in arguments]
        if command == "hmget":
            return [self.values.get(key, {}).get(name) for name in arguments]
        return self.values.get(key) if command == "get" else self.values.get(key, "")

    def _maybe_mutate(self, command: str, benign: Any) -> Any:
        rng = self._rng
        if rng.random() < 0.1:
            return WRONG_TYPE
        if command in ("zcard", "hexists"):
            return rng.choice((0, 1, 1 << 62))
        if command in ("hmget", "counters"):
            return [rng.choice((value, None, _corrupt(rng, value))) for value in benign]
        if command == "eval":
            return [rng.choice((part, _text(rng), rng.choice(("1e308", "-1e308", "nan")))) for part in benign]
        if benign and benign.startswith("{") and rng.random() < 0.8:
            return json.dumps(mutate(rng, json.loads(benign)))
        return rng.choice((_text(rng), "[" * 100_000, "", "1", str(rng.choice((1 << 53, -5, 10**6)))))

    def client(self, *, text: bool = True) -> Any:
        """Return a fake Redis client whose replies are text, or bytes if `text` is false."""
        return _Client(self, text=text)


def _corrupt(rng: Random, value: str | bytes | None) -> str | bytes:
    """Return a replacement for a hash's field, which stays binary if it was."""
    return rng.choice((_text(rng).encode(), rng.randbytes(len(value)))) if isinstance(value, bytes) else _text(rng)


def _text(rng: Random) -> str:
    """Return an edge-case string as redis-py would decode it, without lone surrogates."""
    return rng.choice(TEXTS).encode(errors="replace").decode()


class _Client:
    """The subset of redis-py's client that the controller uses."""

    def __init__(self, store: FakeRedis, *, text: bool) -> None:
        self._store, self._text = store, text

    def pipeline(self, *, transaction: bool) -> _Pipeline:  # noqa: ARG002
        return _Pipeline(self, self._store, text=self._text)

    def register_script(self, script: str) -> _Script:
        return _Script({PUBLISH_SCRIPT: self.publish, LIMIT_SCRIPT: self._limit}.get(script, lambda **_: 0))

    def hset(self, key: str, name: str = "", value: str = "", mapping: dict[str, str] | None = None) -> None:
        self._store.values.setdefault(key, {}).update(mapping or {name: value})

    def hgetall(self, key: str) -> dict[str, str]:
        return dict(self._store.values.get(key, {}))

    def hmget(self, key: str, names: Sequence[str]) -> list[str | None]:
        return [self.hgetall(key).get(name) for name in names]

    def hdel(self, key: str, name: str) -> None:
        self._store.values.get(key, {}).pop(name, None)

    def publish(self, *, keys: Sequence[str], args: Sequence[Any]) -> list[Any]:
        _check_sendable(args)
        values, policy = self._store.values, keys[0].partition("{")[2].partition("}")[0]
        self._store.published[policy] = list(args)
        values.setdefault(keys[3], {}).update(epoch="0", seq=str(args[1]))
        if args[8]:
            values[keys[0]] = args[8]
        if args[4] not in ("", "keep"):
            values[keys[2]] = args[4]
        return ["ok", 0, args[1]]

    def _limit(self, *, keys: Sequence[str], args: Sequence[Any]) -> list[Any]:
        _check_sendable(args)
        if self._store.values.get(keys[0]) != str(args[1]):
            return [b"moved", 0, b""]
        self._store.values[keys[0]] = str(args[2])
        return [b"ok", 0, str(args[2]).encode()]


@dataclass(frozen=True)
class _Script:
    run: Callable[..., Any]
    sha: str = ""

    def __call__(self, *, keys: Sequence[str], args: Sequence[Any]) -> Any:
        return self.run(keys=keys, args=args)


class _Pipeline:
    def __init__(self, client: _Client, store: FakeRedis, *, text: bool) -> None:
        self._client, self._store, self._text = client, store, text
        self._commands: list[tuple[Any, ...]] = []

    def evalsha(self, _sha: str, count: int, *rest: Any) -> None:
        self._commands.append((rest[:count], rest[count:]))

    def getrange(self, key: str, _first: int, _last: int) -> None:
        self._commands.append(("getrange", key))

    def get(self, key: str) -> None:
        self._commands.append(("get", key))

    def hmget(self, key: str, *names: str) -> None:
        self._commands.append(("hmget", key, *names))

    def set(self, key: str, value: str, *, px: int) -> None:  # noqa: ARG002
        self._commands.append(("set", key, value))

    def zcard(self, key: str) -> None:
        self._commands.append(("zcard", key))

    def hexists(self, key: str, _name: str) -> None:
        self._commands.append(("hexists", key))

    def execute_command(self, command: str, *arguments: Any, **_options: bool) -> None:
        self._commands.append(("counters", *arguments) if command == "HMGET" else ("eval", arguments[2]))

    def execute(self, *, raise_on_error: bool = True) -> list[Any]:  # noqa: ARG002
        replies = [
            self._store.reply(*asked)
            if isinstance(asked[0], str)
            else self._client.publish(keys=asked[0], args=asked[1])
            for asked in self._commands
        ]
        return replies if self._text else [_bytes(reply) for reply in replies]


def _bytes(reply: Any) -> Any:
    if isinstance(reply, list):
        return [_bytes(part) for part in reply]
    return reply.encode() if isinstance(reply, str) else reply


def _check_sendable(arguments: Sequence[Any]) -> None:
    """Raise an error if redis-py could not encode one of the arguments."""
    for argument in arguments:
        if not isinstance(argument, int | float | bytes):
            argument.encode()
