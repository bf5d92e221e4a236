"""Find a Celery queue's priority lists, and the queue of each prefetched task, from the bindings of the exchanges.

An exchange's bindings are a set. Each member joins a routing key, a topic's pattern and a queue's name with the same
separator that stands between a queue's name and a priority.
"""

import json
import re
from collections.abc import Collection, Iterable, Sequence
from math import inf
from typing import NamedTuple

from trimtab_controller.observe.backlog.redis.broker import SCRIPT, Broker, as_text, describe_refusal, read_script
from trimtab_controller.observe.backlog.redis.keys import QueueKeys

HAS_PRIORITY_TASK = read_script("has_priority_task")
DEFAULT_EXCHANGE = "celery"
DEFAULT_SEPARATOR = "\x06\x16"
MANUAL_SEPARATOR = ":"
"""The separator of the example in Celery's manual."""
PRIORITIES = range(1, 10)
REFRESH_SECONDS = 10.0
"""How long bindings are reused. Longer makes the reads between ticks cheaper, but finds a new binding later."""
MAX_BINDING_LENGTH = 1000
_BINDING_WITHOUT_QUEUE = re.compile(r"(?P<key>.*?)(?P<separator>[\W_]{1,8})(?P<pattern>\^.*\$)?(?P=separator)")
_TOPIC_WILDCARDS = {"*": r"[^.]+", "#": ".*"}


class Route(NamedTuple):
    """Where a task was sent. Without an exchange, the routing key is the queue's name."""

    exchange: str
    key: str


class Binding(NamedTuple):
    """An exchange's rule for one queue."""

    queue: str
    key: str
    separator: str
    is_topic: bool

    def matches(self, routing_key: str) -> bool:
        """Return whether a task with this routing key goes to the queue."""
        if not self.is_topic:
            return routing_key == self.key
        words = [_TOPIC_WILDCARDS.get(word, re.escape(word)) for word in self.key.split(".")]
        return re.fullmatch(r"\.".join(words), routing_key) is not None


class Routing:
    """What is known of the routes to one backlog's Celery queues. It reads nothing if the backlog has none.

    Attributes:
        refusal: why Redis refused to show an exchange's bindings; empty if it did not.
    """

    def __init__(self, broker: Broker, queues: Sequence[QueueKeys]) -> None:
        self._broker = broker
        self._queues = {queue.name: queue for queue in queues if queue.bindings_prefix}
        self._bindings_prefix = next((queue.bindings_prefix for queue in self._queues.values()), "")
        self._refreshed_at = -inf
        self._bindings: dict[str, list[Binding] | None] = {}
        """Those of the backlog's queues, by exchange. None if the exchange has no bindings at all, or is unreadable."""
        self._unreadable: set[str] = set()
        self._declared_separators: dict[str, list[str]] = {}
        self._with_manual_separator: set[str] = set()
        """The queues without a binding that have had a task in a list with that separator."""
        self.refusal = ""

    def refresh(self, at: float) -> None:
        """Find the queues' separators again, if that is due at Unix time `at`. Raises `DependencyError`."""
        if not self._queues or abs(at - self._refreshed_at) < REFRESH_SECONDS:
            return
        self._bindings = {}
        self._unreadable = set()
        self.refusal = ""
        self._read_bindings([*self._queues, DEFAULT_EXCHANGE])
        self._probe_manual_separator()
        self._refreshed_at = at

    def is_declared(self, queue: QueueKeys) -> bool:
        """Return whether a binding has named the queue."""
        return bool(queue.bindings_prefix) and queue.name in self._declared_separators

    def priority_lists(self, queue: QueueKeys) -> list[str]:
        """Return the lists of a queue's tasks with a priority. Any of the priorities may be one of its steps."""
        if not queue.bindings_prefix:
            return []
        assumed = [DEFAULT_SEPARATOR]
        if queue.name in self._with_manual_separator:
            assumed.append(MANUAL_SEPARATOR)
        separators = self._declared_separators.get(queue.name, assumed)
        return [f"{queue.main_list}{separator}{priority}" for separator in separators for priority in PRIORITIES]

    def resolve(self, routes: Collection[Route]) -> dict[Route, set[str] | None]:
        """Return the names of the backlog's queues that each route leads to; None if that is hidden.

        Raises:
            DependencyError: Redis is unavailable.
        """
        self._read_bindings({route.exchange for route in routes if route.exchange} - self._bindings.keys())
        return {route: self._find_queues(route) for route in routes}

    def _find_queues(self, route: Route) -> set[str] | None:
        bindings = self._bindings.get(route.exchange)
        if bindings is not None:
            return {binding.queue for binding in bindings if binding.matches(route.key)}
        if route.key in self._queues:
            return {route.key}
        return None if route.exchange in self._unreadable else set()

    def _read_bindings(self, exchanges: Iterable[str]) -> None:
        """Read these exchanges' bindings, and note the separators in them."""
        tables, refusals = self._broker.run({name: ("SMEMBERS", self._bindings_prefix + name) for name in exchanges})
        self._unreadable |= refusals.keys()
        self._bindings |= dict.fromkeys(refusals)
        self.refusal = self.refusal or describe_refusal(refusals.values())
        for exchange, members in tables.items():
            self._bindings[exchange] = _parse_bindings(map(as_text, members), self._queues) if members else None
        known = [binding for bindings in self._bindings.values() for binding in bindings or ()]
        for name in self._queues:
            if separators := {binding.separator for binding in known if binding.queue == name}:
                self._declared_separators[name] = sorted(separators)

    def _probe_manual_separator(self) -> None:
        """Look for tasks under `NAME:PRIORITY` where no binding is known. Such a key may also be another queue."""
        undecided = self._queues.keys() - self._declared_separators.keys() - self._with_manual_separator
        candidates = {
            (name, suffix): self._queues[name].main_list + suffix
            for name in undecided
            for suffix in (f"{MANUAL_SEPARATOR}{priority}" for priority in PRIORITIES)
        }
        lengths, _ = self._broker.run({candidate: ("LLEN", key) for candidate, key in candidates.items()})
        scripts = {
            (name, suffix): (SCRIPT, HAS_PRIORITY_TASK, 1, key, json.dumps(name + suffix))
            for (name, suffix), key in candidates.items()
            if lengths.get((name, suffix))
        }
        verdicts, _ = self._broker.run(scripts)
        self._with_manual_separator |= {name for (name, _), is_own in verdicts.items() if is_own}


def _parse_bindings(members: Iterable[str], queue_names: Collection[str]) -> list[Binding]:
    """Return the bindings of these queues among the members of an exchange's set."""
    return [
        Binding(name, match["key"], match["separator"], is_topic=match["pattern"] is not None)
        for member in members
        for name in queue_names
        if member.endswith(name) and len(member) <= MAX_BINDING_LENGTH
        if (match := _BINDING_WITHOUT_QUEUE.fullmatch(member.removesuffix(name)))
    ]
