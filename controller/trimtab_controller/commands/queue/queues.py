"""Finds the Redis and the queues that `trimtab queue` was asked about."""

import argparse
import re
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from trimtab import AsyncRequestQueue, RequestQueue
from trimtab._clock import Clock
from trimtab.contract import JOBS_QUEUE, Keys
from trimtab_common.errors import ConfigError, Denied, PolicyError, TrimtabError
from trimtab_common.jobs.index import JobIndex, count_ended
from trimtab_common.jobs.records import Records, home_key
from trimtab_common.policy.default_folder import choose_policy_folder
from trimtab_common.policy.files import has_policy_files
from trimtab_common.policy.load import load_paths
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.redis_connection import build_topology
from trimtab_common.settings import Settings, Url, is_stated
from trimtab_common.state_dir import SOCKET_NAME, default_state_dir, private_redis_url
from trimtab_common.terminal import print_safe
from trimtab_controller.clients.redis import connect, redis_errors
from trimtab_controller.commands.queue.external import ExternalQueues, name_external_queues

DEFAULT_QUEUE = "model_requests"
SERVE_HOME = "serve/jobs"
_OWNERS_KEY = re.compile(r"trimtab:\{([^{}]+)\}:owners")
_COUNTERS_KEY = re.compile(r"trimtab:\{([^{}]+)\}:queue:(.+):counters", re.DOTALL)


class QueueName(NamedTuple):
    """A queue's policy and its own name."""

    policy: str
    queue: str


class Selection(NamedTuple):
    """Which queues are meant.

    Args:
        policy: only this policy's, by its key or name.
        queue: only those with this name.
        declared: the policies that are known, which name their queues.
        only_declared: leave out the queues of other policies.
    """

    policy: str | None
    queue: str | None
    declared: Sequence[LoadPolicy] = ()
    only_declared: bool = False


def open_queues(arguments: argparse.Namespace, closing: ExitStack) -> Queues:
    """Return the queues that the command line selects, in the Redis that it names."""
    settings = Settings.load(vars(arguments))
    if (state_dir := find_state_dir(arguments)) is not None:
        settings = replace(settings, redis_url=Url(private_redis_url(state_dir)))
        return Queues(settings, Selection(arguments.policy, arguments.queue), closing)
    is_folder_given = is_stated(vars(arguments), "policies")
    declared = _read_policy_files(settings, is_folder_given=is_folder_given)
    only_declared = is_folder_given and not arguments.policy
    return Queues(settings, Selection(arguments.policy, arguments.queue, declared, only_declared), closing)


class Queues:
    """The selected queues. `closing` closes their connections."""

    def __init__(self, settings: Settings, selection: Selection, closing: ExitStack) -> None:
        self.settings = settings
        self._policy = selection.policy
        self._queue = selection.queue
        self._only_declared = selection.only_declared
        self._declared_policies = {policy.key: policy for policy in selection.declared}
        self._declared = {
            QueueName(policy.key, policy.spec.concurrency.queue)
            for policy in selection.declared
            if policy.spec.concurrency
        }
        self._used: set[QueueName] = set()
        self._closing = closing
        self._topology = build_topology(self.settings, text=False)
        self.redis = connect(self.settings)
        closing.callback(self.redis.close)
        self._opened: dict[QueueName, RequestQueue] = {}
        self._home_by_policy: dict[str, str] = {}

    def find(self) -> list[QueueName]:
        """Return the selected queues that exist in Redis. If none does, return those that the policy files declare."""
        names = self._scan()
        names |= self._read_services_of_serve(names)
        self._used = names
        existing = [name for name in names if self._is_selected(name)]
        return sorted(existing or filter(self._is_selected, self._declared))

    def find_external(self, clock: Clock) -> ExternalQueues:
        """Return the selected BullMQ queues and plain lists, which only the policy files name."""
        selected = [
            (policy, kind)
            for key, policy in sorted(self._declared_policies.items())
            for kind, name in name_external_queues(policy).items()
            if self._is_selected(QueueName(key, name))
        ]
        return ExternalQueues(selected, self.settings, self.redis, clock, self._closing)

    def is_replaced(self, name: QueueName) -> bool:
        """Return whether a queue has never been used, and its policy has an external queue in its place."""
        policy = self._declared_policies.get(name.policy)
        return name not in self._used and policy is not None and bool(name_external_queues(policy))

    def _scan(self) -> set[QueueName]:
        """Return every queue that has been used, or those whose names are known if Redis does not allow SCAN."""
        try:
            with redis_errors():
                keys = list(self.redis.scan_iter("trimtab:{*}:queue:*:counters", count=1000))
        except Denied:
            policies = {name.policy for name in self._declared} | ({self._policy} if self._policy else set())
            if not policies:
                raise
            names = (self._queue or DEFAULT_QUEUE, JOBS_QUEUE)
            guesses = self._declared | {QueueName(policy, name) for policy in policies for name in names}
            with redis_errors():
                keys = [Keys(name.policy).queue(name.queue).counters for name in guesses if self._is_selected(name)]
                keys = [key for key in keys if self.redis.exists(key)]
        return {QueueName(*match.groups()) for key in keys if (match := _COUNTERS_KEY.fullmatch(key))}

    def _read_services_of_serve(self, used: set[QueueName]) -> set[QueueName]:
        """Return the queues of each `trimtab serve`, which can be paused before their first job, and note its name."""
        policies = [SERVE_HOME, self._policy or SERVE_HOME, *(name.policy for name in used if name.queue == JOBS_QUEUE)]
        for home in sorted({f"{policy.partition('/')[0]}/jobs" for policy in policies}):
            with suppress(Denied), redis_errors():  # a user who may read only one policy's keys
                members: Any = self.redis.smembers(f"trimtab:{{{home}}}:queues")
                self._home_by_policy |= dict.fromkeys(members, home)
        return {QueueName(policy, JOBS_QUEUE) for policy, home in self._home_by_policy.items() if policy != home}

    def find_home(self, policy: str) -> str | None:
        """Return the name for all queues of the `trimtab serve` that has this service, such as `serve/jobs`."""
        return self._home_by_policy.get(policy)

    def is_named(self, name: QueueName, text: str) -> bool:
        """Return whether a text is the name of a queue's policy or of its `serve`, with or without the namespace."""
        home = self.find_home(name.policy) if name.queue == JOBS_QUEUE else None
        return any(text in (each, each.partition("/")[2]) for each in (name.policy, home) if each)

    def _is_selected(self, name: QueueName) -> bool:
        """Return whether a queue matches the arguments."""
        if self._only_declared and name.policy not in self._declared_policies:
            return False
        return (self._policy is None or self.is_named(name, self._policy)) and self._queue in (None, name.queue)

    def describe_none(self) -> str:
        """Say that no queue matches, and where it was looked for."""
        named = f" named {self._queue}" if self._queue else ""
        owner = f" of {self._policy}" if self._policy else ""
        return f"no queue{named}{owner} has been used in {self.settings.redis_url}"

    def open(self, name: QueueName) -> RequestQueue:
        """Return a client of a queue."""
        if name not in self._opened:
            client = self._closing.enter_context(self._topology.client(Keys(name.policy).limit))
            self._opened[name] = self._closing.enter_context(RequestQueue(name.policy, client, name=name.queue))
        return self._opened[name]

    def open_index(self, name: QueueName, closing: AsyncExitStack) -> JobIndex:
        """Return the index of a queue of HTTP jobs."""
        key = Keys(name.policy).limit
        client = self._topology.asyncio_client(key)
        closing.push_async_callback(client.aclose)
        keeper = closing.enter_context(self._topology.client(key))
        queue = AsyncRequestQueue(name.policy, client, keeper=keeper, name=name.queue)
        closing.push_async_callback(queue.close)
        return JobIndex(queue, client)

    def find_homes(self) -> list[str]:
        """Return the names under which gateways have stored files and batches. Without SCAN, guess them."""
        with suppress(Denied), redis_errors():
            keys = self.redis.scan_iter(home_key("*", "owners"), count=1000)
            return sorted({match[1] for key in keys if (match := _OWNERS_KEY.fullmatch(key))})
        namespaces = {policy.partition("/")[0] for policy in self._declared_policies}
        return sorted({SERVE_HOME, *(f"{namespace}/_jobs" for namespace in namespaces)})

    def open_records(self, home: str, closing: AsyncExitStack) -> Records:
        """Return the files and batches that are stored under a name."""
        client = self._topology.asyncio_client(home_key(home))
        closing.push_async_callback(client.aclose)
        open_index = cache(lambda policy: self.open_index(QueueName(policy, JOBS_QUEUE), closing))
        return Records(client, partial(home_key, home), open_index)

    def count_ended(self, name: QueueName) -> dict[str, int]:
        """Return how many HTTP jobs a queue keeps in each final state. It is empty for a workers' queue."""
        with redis_errors():
            return count_ended(self.redis, name.policy) if name.queue == JOBS_QUEUE else {}


def _read_policy_files(settings: Settings, *, is_folder_given: bool) -> list[LoadPolicy]:
    """Return the policies in the policy folder. Only a folder that the user has named must be valid."""
    folder = Path(settings.policies if is_folder_given else choose_policy_folder().folder)
    if not is_folder_given and not has_policy_files(folder):
        return []
    loaded = load_paths([folder])
    if is_folder_given and loaded.faults and not loaded.policies:
        raise PolicyError(loaded.faults)
    for fault in loaded.faults:
        print_safe(f"trimtab: {fault}", sys.stderr)
    return [item.policy for item in loaded.policies]


def find_state_dir(arguments: argparse.Namespace) -> Path | None:
    """Return the folder of the private Redis to use: the given one, or the default one if no Redis is configured."""
    if arguments.state_dir is None:
        is_running = not is_stated(vars(arguments), "redis_url") and (default_state_dir() / SOCKET_NAME).exists()
        return default_state_dir() if is_running else None
    if arguments.redis_url is not None:
        raise ConfigError("give either --state-dir or --redis-url")
    folder = Path(arguments.state_dir).expanduser()
    if not (folder / SOCKET_NAME).exists():
        raise TrimtabError(f"no Redis is running in {folder}; start `trimtab serve --jobs --state-dir {folder}` first")
    return folder
