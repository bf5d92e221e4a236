"""Translate a `backlog` into the keys of its queues, with the templates in `frameworks.toml`."""

import re
import tomllib
from collections.abc import Sequence
from dataclasses import dataclass
from importlib.resources import files
from typing import Any

from trimtab_common.policy.base import Backlog

FRAMEWORKS: dict[str, dict[str, Any]] = tomllib.loads(
    files(__package__).joinpath("frameworks.toml").read_text(encoding="utf-8")
)
PLAIN = "list"
_LIST_COMMANDS = ("llen", "lindex")
_WATCH_COMMANDS = ("watch", "multi", "exec")


@dataclass(frozen=True, slots=True)
class QueueKeys:
    """The keys of one queue. A key that its framework does not have is empty.

    Args:
        optional_lists: further lists that count if they can be read.
        has_countdowns: whether the lists also hold tasks that are not due.
        prefetched_hash: the tasks that workers hold, of all queues. Each ends with its route.
        bindings_prefix: followed by an exchange's name, the set of its bindings. They name the priority lists.
        scheduled_set: a sorted set of tasks, by their due time.
        delayed_list: the ids in `delayed_hash` that no worker holds yet.
        delayed_hash: tasks with a due time inside them.
        running_set: a sorted set of running tasks, by the time at which they count as abandoned.
        unfinished_hash: the tasks in the list, and those that workers have taken from it.
        worker_set: the worker processes that take from the queue.
        registry: a set with the main list of every queue that has ever had a task.
        event_channels: where workers publish how many tasks they run. The first has their regular heartbeats.
    """

    framework: str
    name: str
    main_list: str
    acl_patterns: tuple[str, ...]
    acl_commands: tuple[str, ...]
    optional_lists: tuple[str, ...] = ()
    has_countdowns: bool = False
    prefetched_hash: str = ""
    bindings_prefix: str = ""
    scheduled_set: str = ""
    delayed_list: str = ""
    delayed_hash: str = ""
    running_set: str = ""
    unfinished_hash: str = ""
    worker_set: str = ""
    registry: str = ""
    event_channels: tuple[str, ...] = ()


def build_keys(framework: str, name: str, prefix: str | None = None, database: int = 0) -> QueueKeys:
    """Return the keys of a framework's queue."""
    templates = dict(FRAMEWORKS[framework])
    templates.pop("recognized_by", None)
    default_prefix = templates.pop("default_prefix")

    def fill(template: Any) -> Any:
        if isinstance(template, list):
            return tuple(map(fill, template))
        if isinstance(template, str):
            return template.format(prefix=prefix or default_prefix, name=name, database=database)
        return template

    return QueueKeys(framework, name, **{field: fill(template) for field, template in templates.items()})


def recognize(key: str) -> tuple[str, str]:
    """Return the framework to which a list's key belongs, and the queue's name there."""
    for framework, templates in FRAMEWORKS.items():
        if "recognized_by" in templates and (match := re.fullmatch(templates["recognized_by"], key)):
            return framework, match["name"]
    return PLAIN, key


def keys_of(backlog: Backlog, database: int = 0) -> tuple[QueueKeys, ...]:
    """Return the keys of each queue of a backlog."""
    if backlog.kind == PLAIN:
        return tuple(build_keys(*recognize(key), database=database) for key in backlog.names)
    return tuple(build_keys(backlog.kind, name, backlog.prefix, database) for name in backlog.names)


def describe_acl(queues: Sequence[QueueKeys], *, has_eval_ro: bool = True) -> str:
    """Return the ACL rules that allow every read of these queues. Redis 6.2 has neither EVAL_RO nor selectors."""
    access = "%R" if has_eval_ro else ""
    script_command = "eval_ro" if has_eval_ro else "eval"
    rules = [f"{access}~{pattern}" for queue in queues for pattern in queue.acl_patterns]
    commands = [*_LIST_COMMANDS, script_command, *(command for queue in queues for command in queue.acl_commands)]
    commands += _WATCH_COMMANDS
    if channels := [f"&{channel}" for queue in queues for channel in queue.event_channels]:
        rules += channels
        commands.append("subscribe")
    rules += [f"+{command}" for command in commands]
    text = " ".join(dict.fromkeys(rules))
    return f"({text})" if has_eval_ro else text
