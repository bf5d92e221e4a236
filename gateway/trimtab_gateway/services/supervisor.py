"""Starts and stops the services of a gateway, as its arguments and the namespaces' policies demand."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Self

from trimtab.balancer.shared_state import SharedState
from trimtab.contract import GatewaySettings, Keys, policy_index_key
from trimtab_gateway.pool.cluster import Namespace, Pod
from trimtab_gateway.pool.pod_membership import PodMembership, PodRule
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.policy_index import PolicyIndex
from trimtab_gateway.services.service import Service
from trimtab_gateway.tasks import BackgroundTasks, is_cancelled

REREAD_SECONDS = 5.0
"""Interval for reading the policy files. A mounted ConfigMap takes up to a minute to change anyway."""

log = logging.getLogger("gateway")


@dataclass(frozen=True, slots=True)
class PolicyFile:
    """What the gateway takes from a policy's file, so that it needs no ranking. The default is for one without a file.

    Attributes:
        pods: None if the policy's servers need not be pods.
        server_name: the name in the pods' certificates. A ranking cannot change it.
    """

    settings: GatewaySettings = field(default_factory=GatewaySettings)
    pods: PodRule | None = field(default_factory=PodRule)
    server_name: str = ""


@dataclass(frozen=True, slots=True)
class Sources:
    """Where a gateway's services and their servers come from.

    Attributes:
        policies: each as `namespace/name`.
        namespaces: all of whose policies are served.
        connect: returns an asyncio Redis client for the shard of a key.
        create_state: returns the shared state of a policy, given its Redis client.
        read_files: returns the policies that have a ranking when the controller runs, by `namespace/name`. It may
            block. None if there are no policy files.
        watch: keeps a namespace's pods and Services current within a `with` block; None without Kubernetes.
    """

    policies: Sequence[str]
    namespaces: Sequence[str]
    connect: Callable[[str], Any]
    create_state: Callable[[str, Any], SharedState]
    read_files: Callable[[], Mapping[str, PolicyFile]] | None = None
    watch: Callable[[Namespace], AbstractContextManager[object]] | None = None


@dataclass(frozen=True, slots=True)
class _Running:
    """A service, its background task, and its membership source in Kubernetes, if any."""

    service: Service
    task: asyncio.Task[None]
    pods: PodMembership | None


class Supervisor:
    """A context manager that runs the services of the policies as background tasks."""

    def __init__(self, sources: Sources, directory: Directory, tasks: BackgroundTasks) -> None:
        self._sources = sources
        self._directory = directory
        self._running: dict[str, _Running] = {}
        self._tasks = tasks
        self._indexes: list[PolicyIndex] = []
        self._files: Mapping[str, PolicyFile] = {}
        self._namespaces: dict[str, Namespace] = {}
        self._watches = ExitStack()

    def __enter__(self) -> Self:
        sources = self._sources
        clock = self._directory.shared.clock
        self._directory.is_complete = False
        if sources.watch is not None:
            for name in {*sources.namespaces, *map(_namespace_of, sources.policies)}:
                self._namespaces[name] = Namespace(name, clock)
                self._directory.inference_pools.follow(self._namespaces[name])
                self._watches.enter_context(sources.watch(self._namespaces[name]))
        if sources.read_files is not None:
            self._files = sources.read_files()
            self._tasks.start(partial(self._follow_files, sources.read_files))
        for name in dict.fromkeys(sources.namespaces):
            redis = sources.connect(policy_index_key(name))
            index = PolicyIndex(name, redis, self._reconcile, clock)
            self._indexes.append(index)
            self._tasks.start(index.run, redis)
        self._directory.on_roles = self._reconcile
        self._reconcile()
        return self

    def __exit__(self, *_: object) -> None:
        self._watches.close()

    async def _follow_files(self, read_files: Callable[[], Mapping[str, PolicyFile]]) -> None:
        """Apply changes of the policy files, until cancelled."""
        while not is_cancelled():
            await asyncio.sleep(REREAD_SECONDS)
            before = self._files
            self._files = await asyncio.to_thread(read_files)
            for policy, running in list(self._running.items()):
                if self._files.get(policy) != before.get(policy):
                    self._apply_file(running)
            self._reconcile()

    def _reconcile(self) -> None:
        """Start the services that are wanted, and stop the others."""
        in_files = {policy for policy in self._files if _namespace_of(policy) in self._sources.namespaces}
        wanted = in_files.union(self._sources.policies, *(index.policies or () for index in self._indexes))
        for policy in sorted(wanted - self._running.keys()):
            self._add(policy)
        wanted |= {self._running[policy].service.prefill_policy for policy in wanted} - {""}
        for policy in sorted(wanted - self._running.keys()):
            self._add(policy)
        for policy in self._running.keys() - wanted:
            self._remove(policy)
        # Without Redis, the files stand in for its lists. A gateway that has neither would answer 404 to everything.
        is_listed = all(index.policies is not None or (index.has_failed and in_files) for index in self._indexes)
        if is_listed and not self._directory.is_complete:
            self._directory.is_complete = True
            self._directory.on_change()

    def _add(self, policy: str) -> None:
        """Start a policy's service."""
        redis = self._sources.connect(Keys(policy).ranking)
        service = Service(self._sources.create_state(policy, redis), redis, self._directory.shared)
        pods = None
        if namespace := self._namespaces.get(_namespace_of(policy)):
            pods = PodMembership(namespace, None)
            service.pool.sources = (pods, *service.pool.sources)
            namespace.listeners[policy] = partial(_on_pods_changed, service, pods)
        self._running[policy] = running = _Running(service, self._tasks.start(service.run, redis), pods)
        self._apply_file(running)
        self._directory.add(service)

    def _apply_file(self, running: _Running) -> None:
        """Give a service the current version of its policy's file."""
        pool = running.service.pool
        file = self._files.get(pool.policy) or PolicyFile()
        pool.policy_settings = file.settings
        pool.addresses.key_owner = pool.policy
        pool.addresses.server_name = file.server_name
        if running.pods is not None:
            running.pods.set_rule(file.pods)
        pool.update()

    def _remove(self, policy: str) -> None:
        """Stop a policy's service."""
        log.info("%s: the policy was removed, so it gets no more requests", policy)
        running = self._running.pop(policy)
        if namespace := self._namespaces.get(_namespace_of(policy)):
            del namespace.listeners[policy]
        self._directory.remove(running.service)
        running.task.cancel()


def _on_pods_changed(service: Service, membership: PodMembership, pods: list[Pod] | None) -> None:
    """Update a service's pool, unless the pods that have changed are none of its own."""
    if pods is None or membership.is_affected_by(pods):
        service.pool.update()


def _namespace_of(policy: str) -> str:
    """Return the first part of `namespace/name`."""
    return policy.partition("/")[0]
