"""Look for a queue's tasks under another key or in another database, because a missing list reads as empty."""

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import redis as redis_py

from trimtab_common.errors import DependencyError
from trimtab_controller.observe.backlog.redis.broker import Broker, as_text, open_connection, send
from trimtab_controller.observe.backlog.redis.keys import FRAMEWORKS, PLAIN, QueueKeys, build_keys, recognize

MAX_DATABASES = 16
SCAN_PAGES = 4
SCAN_PAGE_KEYS = 500
"""With `SCAN_PAGES`, how many keys are searched for a prefix. More finds it in larger databases, at their cost."""


def find_likely_key(broker: Broker, queue: QueueKeys) -> str:
    """Return advice that names the list which the policy probably means; empty if none is found, or may be read."""
    with suppress(DependencyError, redis_py.RedisError, OSError):
        candidates = _list_candidates(queue)
        lengths, _ = broker.run({key: ("LLEN", key) for key in candidates if key != queue.main_list})
        if key := next((key for key, length in lengths.items() if length), None):
            return _advise(key)
        connection = open_connection(broker.pool_of(queue.main_list))
        try:
            return _search_prefixes(connection, queue) or _search_databases(connection, broker.database, candidates)
        finally:
            connection.disconnect()
    return ""


def _bare_name(queue: QueueKeys) -> str:
    """Return a queue's name without what frameworks put around it."""
    return queue.name.rpartition(":")[2].removeprefix("_kombu.binding.").removesuffix(".msgs") or queue.name


def _list_candidates(queue: QueueKeys) -> list[str]:
    """Return the queue's own list, and those that each framework would use for its name."""
    names = (queue.name, _bare_name(queue))
    keys = [build_keys(framework, name).main_list for framework in FRAMEWORKS for name in names]
    return list(dict.fromkeys([queue.main_list, *keys]))


def _search_prefixes(connection: Any, queue: QueueKeys) -> str:
    """Return advice if a list's key ends in the queue's name."""
    pattern = "*" + re.sub(r"[\\*?\[\]]", r"\\\g<0>", _bare_name(queue))
    cursor = "0"
    with suppress(redis_py.ResponseError):
        for _ in range(SCAN_PAGES):
            ((cursor, keys),) = send(
                connection, ("SCAN", cursor, "MATCH", pattern, "COUNT", SCAN_PAGE_KEYS, "TYPE", "list")
            )
            if others := sorted(set(map(as_text, keys)) - {queue.main_list}):
                return _advise(others[0], queue)
            if as_text(cursor) == "0":
                break
    return ""


def _search_databases(connection: Any, own_database: int, candidates: list[str]) -> str:
    """Return advice if another database has one of the lists."""
    for database in _list_databases(connection):
        if database == own_database:
            continue
        send(connection, ("SELECT", database))
        for key in candidates:
            with suppress(redis_py.ResponseError):
                if send(connection, ("LLEN", key))[0]:
                    location = f"database {database} has the list {json.dumps(key)}"
                    return f"{location}; if that is the queue, end `backlog.url` in /{database}"
    return ""


def _list_databases(connection: Any) -> Iterator[int]:
    """Return the numbers of the databases that have keys."""
    (keyspace,) = send(connection, ("INFO", "keyspace"))
    return map(int, re.findall(r"(?m)^db(\d+):", as_text(keyspace))[:MAX_DATABASES])


def _advise(key: str, queue: QueueKeys | None = None) -> str:
    """Return how a policy names the list with this key, which may be `queue` with another prefix."""
    framework, name = recognize(key)
    setting = f"{framework}: {json.dumps(name)}"
    if framework == PLAIN and queue is not None and (prefix := _find_prefix(key, queue)):
        setting = f"{queue.framework}: {json.dumps(queue.name)}, prefix: {json.dumps(prefix)}"
    return f"the list {json.dumps(key)} has tasks; if that is the queue, use `backlog: {{{setting}}}`"


def _find_prefix(key: str, queue: QueueKeys) -> str:
    """Return the prefix with which a framework's queue would have this key; empty if there is none."""
    ending = FRAMEWORKS[queue.framework]["main_list"].format(prefix="", name=queue.name)
    return key.removesuffix(ending) if queue.framework != PLAIN and key.endswith(ending) else ""
