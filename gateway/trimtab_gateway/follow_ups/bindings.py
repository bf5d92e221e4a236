"""The table of which server holds which name, for one service.

With Redis, the table there decides, so that all gateways agree at once. The copy in memory stands in while Redis is
down, and restores what Redis has lost as the names are used.
"""

import asyncio
import json
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from importlib.resources import files
from math import inf
from typing import Any, NamedTuple

from trimtab._clock import Clock
from trimtab.contract import Keys
from trimtab_gateway.runtime.lag import timeout_without_lag
from trimtab_gateway.runtime.redis_errors import explain_error

SCRIPT = files("trimtab_gateway.follow_ups").joinpath("bindings.lua").read_text(encoding="utf-8")
MAX_NAMES = 100_000
"""The names in a gateway's memory, which take about 30 MB, and those of one service in Redis."""
TTL_SECONDS = 7 * 86400
"""Time after a service's last follow-up at which its names leave Redis."""
MAX_HOLDERS = 4
"""The servers that are remembered for a name that several have issued."""
RETRY_SECONDS = 5.0
"""The pause after a failed call. With less, a Redis that hangs delays more requests by its timeout."""


class Binding(NamedTuple):
    """Where the state behind one name is.

    Attributes:
        holders: the engines that have issued the name, the latest last.
        owner: the only tenant that may use it; empty if any may.
        route: the unlisted route that has issued it; empty if a profile describes it.
        binds_work: whether it binds new work too, and not only reads.
        is_task: whether it names work that goes on while it is polled.
    """

    holders: tuple[str, ...]
    owner: str = ""
    route: str = ""
    binds_work: bool = True
    is_task: bool = False

    @property
    def names_result(self) -> bool:
        """Whether a server has created the name or accepted work under it, so that a GET with it only fetches."""
        return self.binds_work or (self.is_task and not self.route.startswith("GET "))


type Replica = Callable[[tuple[str, str], Binding], None]
"""Sends a changed binding, with its policy and key, to another gateway."""
type Change = tuple[Binding | None, Binding | None]
"""The binding that may be replaced, and the one to store."""


class Memory(OrderedDict[tuple[str, str], Binding]):
    """The bindings of all services by policy and key, the least recently used first.

    Attributes:
        replicas: the gateways that run beside this one during a `--replace`.
    """

    def __init__(self) -> None:
        super().__init__()
        self.replicas: list[Replica] = []

    def store(self, name: tuple[str, str], binding: Binding, source: Replica | None = None) -> None:
        """Make a binding the most recently used, and send a change to each replica other than its source."""
        for replica in self.replicas:
            if replica != source and self.get(name) != binding:
                replica(name, binding)
        self[name] = binding
        self.move_to_end(name)
        while len(self) > MAX_NAMES:
            self.popitem(last=False)


class Bindings:
    """One service's table. A key is the digest of a name. No method waits unless there is a Redis.

    Attributes:
        error: why the last call to Redis failed; empty if it did not.
        has_names: whether a server has issued any name through this gateway.
        has_shown_state: whether an id has returned to a route that no profile lists.
    """

    def __init__(self, policy: str, memory: Memory, redis: Any, timeout_seconds: float, clock: Clock) -> None:
        self._policy = policy
        self._memory = memory
        self._script: Any = None if redis is None else redis.register_script(SCRIPT)
        self._timeout_seconds = timeout_seconds
        self._clock = clock
        self._retry_at = -inf
        self._calls: set[asyncio.Task[Any]] = set()  # the event loop keeps only weak references
        self.error = ""
        self.has_names = False
        self.has_shown_state = False

    @property
    def is_shared(self) -> bool:
        """Whether there is a Redis that has not just failed."""
        return self._script is not None and self._clock.monotonic() >= self._retry_at

    def remembers(self, keys: Iterable[str]) -> bool:
        """Return whether this gateway knows any of these keys without asking Redis."""
        return any((self._policy, key) in self._memory for key in keys)

    async def read(self, keys: Iterable[str]) -> dict[str, Binding]:
        """Return the bindings of those keys that have one."""
        return await self.replace(dict.fromkeys(keys, (None, None)))

    async def add(self, issued: Mapping[str, Binding]) -> None:
        """Record names that a server has issued. One that another server has issued too gets both as holders."""
        self.has_names |= bool(issued)
        changes: dict[str, Change] = {}
        for key, known in (await self.replace({key: (None, each) for key, each in issued.items()})).items():
            holders = tuple(dict.fromkeys((*known.holders, *issued[key].holders)))[-MAX_HOLDERS:]
            if holders != known.holders:
                changes[key] = known, known._replace(holders=holders)
        await self.replace(changes)

    def add_soon(self, issued: Mapping[str, Binding]) -> None:
        """Like `add`, for a caller that cannot wait."""
        self._keep(asyncio.create_task(self.add(issued)))

    async def replace(self, changes: Mapping[str, Change]) -> dict[str, Binding]:
        """Store each binding unless its key has an unexpected one, and return the bindings in force."""
        local = {}
        for key, (expected, offered) in changes.items():
            known = self._memory.get((self._policy, key))
            if binding := (offered if offered and known in (None, expected) else known):
                local[key] = binding
        self._remember(local)
        if not (changes and self.is_shared):
            return local
        call = asyncio.create_task(self._call({key: (changes[key][0], local.get(key)) for key in changes}))
        self._keep(call)
        return local | await call

    def _keep(self, call: asyncio.Task[Any]) -> None:
        self._calls.add(call)
        call.add_done_callback(self._calls.discard)

    def _remember(self, bindings: Mapping[str, Binding]) -> None:
        for key, binding in bindings.items():
            self._memory.store((self._policy, key), binding)

    async def _call(self, changes: Mapping[str, Change]) -> dict[str, Binding]:
        """Run the script, and return its bindings; none if that fails."""
        table = Keys(self._policy).bindings
        fields = [text for key, change in changes.items() for text in (key, *map(encode_binding, change))]
        if self.error:  # one request at a time tests a Redis that has failed
            self._retry_at = self._clock.monotonic() + RETRY_SECONDS
        try:
            async with timeout_without_lag(self._timeout_seconds):
                values = await self._script([table, f"{table}:old"], [MAX_NAMES // 2, 1000 * TTL_SECONDS, *fields])
        except Exception as error:  # noqa: BLE001 - the gateway goes on without Redis
            self.error = explain_error(error) or f"no reply within {self._timeout_seconds:g} s"
            self._retry_at = self._clock.monotonic() + RETRY_SECONDS
            return {}
        self.error = ""
        self._retry_at = -inf
        shared = {
            key: binding for key, value in zip(changes, values, strict=True) if (binding := decode_binding(value))
        }
        self._remember(shared)
        return shared


def encode_binding(binding: Binding | None) -> str:
    """Return a binding's stored form."""
    return "" if binding is None else json.dumps(binding, separators=(",", ":"))


def decode_binding(value: str | bytes) -> Binding | None:
    """Parse a stored binding; None if it is missing or malformed. A later release may append fields."""
    with suppress(ValueError, TypeError, RecursionError):
        holders, owner, route, binds_work, is_task, *_ = json.loads(value)
        if holders:
            return Binding(tuple(map(str, holders)), str(owner), str(route), bool(binds_work), bool(is_task))
    return None
