"""The services of `trimtab gateway`: one for each policy that its arguments or its namespaces name."""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Self

from trimtab.balancer.shared_state import SharedState
from trimtab.contract import policy_index_key
from trimtab_gateway.pool.cluster import Namespace, Pod
from trimtab_gateway.pool.pod_membership import PodMembership, PodRule
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.runtime.tasks import BackgroundTasks, is_cancelled
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.policy_index import PolicyIndex
from trimtab_gateway.services.service import Service
from trimtab_gateway.services.supervisor import Supervisor

REREAD_SECONDS = 5.0
"""Interval for reading the policy files. A mounted ConfigMap takes up to a minute to change anyway."""

log = logging.getLogger("gateway")


@dataclass(frozen=True, slots=True)
class PolicyFile:
    """What the gateway takes from a policy's file, so that it needs no ranking. The default is for one without a file.

    Attributes:
        pods: None if the policy's servers need not be pods.
    """

    settings: ServiceSettings = field(default_factory=ServiceSettings)
    pods: PodRule | None = field(default_factory=PodRule)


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


class PolicyServices:
    """A context manager that follows the policies and their pods."""

    def __init__(self, sources: Sources, directory: Directory, tasks: BackgroundTasks) -> None:
        self._sources = sources
        self._directory = directory
        self._supervisor = Supervisor(directory, tasks, sources.connect, sources.create_state)
        self._pods_of: dict[str, PodMembership] = {}
        self._tasks = tasks
        self._indexes: list[PolicyIndex] = []
        self._files: Mapping[str, PolicyFile] = {}
        self._namespaces: dict[str, Namespace] = {}
        self._watches = ExitStack()

    def __enter__(self) -> Self:
        sources = self._sources
        clock = self._directory.shared.clock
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
            for policy, service in list(self._supervisor.services.items()):
                if self._files.get(policy) != before.get(policy):
                    self._apply_file(service)
            self._reconcile()

    def _reconcile(self) -> None:
        """Start the services that are wanted, and stop the others."""
        in_files = {policy for policy in self._files if _namespace_of(policy) in self._sources.namespaces}
        wanted = in_files.union(self._sources.policies, *(index.policies or () for index in self._indexes))
        supervisor = self._supervisor
        services = [supervisor.ensure_running(policy, self._prepare) for policy in sorted(wanted)]
        for policy in sorted({service.prefill_policy for service in services} - {""}):
            wanted.add(policy)
            supervisor.ensure_running(policy, self._prepare)
        for policy in supervisor.keep_only(wanted):
            log.info("%s: the policy was removed, so it gets no more requests", policy)
            if self._pods_of.pop(policy, None) is not None:
                del self._namespaces[_namespace_of(policy)].listeners[policy]
        # Without Redis, the files stand in for its lists. A gateway that has neither would answer 404 to everything.
        is_listed = all(index.policies is not None or (index.has_failed and in_files) for index in self._indexes)
        if is_listed:
            supervisor.mark_complete()

    def _prepare(self, service: Service) -> None:
        """Give a new service its pods and its policy's file."""
        policy = service.policy
        service.pool.members.sources = service.default_sources
        if namespace := self._namespaces.get(_namespace_of(policy)):
            self._pods_of[policy] = pods = PodMembership(namespace, None)
            service.pool.members.sources = (pods, *service.pool.members.sources)
            namespace.listeners[policy] = partial(_on_pods_changed, service, pods)
        self._apply_file(service)

    def _apply_file(self, service: Service) -> None:
        """Give a service the current version of its policy's file."""
        pool = service.pool
        file = self._files.get(pool.policy) or PolicyFile()
        pool.policy_settings = file.settings
        pool.members.addresses.key_owner = pool.policy
        pool.members.addresses.server_name = file.settings.server_name
        if (pods := self._pods_of.get(pool.policy)) is not None:
            pods.set_rule(file.pods)
        pool.update()


def _on_pods_changed(service: Service, membership: PodMembership, pods: list[Pod] | None) -> None:
    """Update a service's pool, unless the pods that have changed are none of its own."""
    if pods is None or membership.is_affected_by(pods):
        service.pool.update()


def _namespace_of(policy: str) -> str:
    """Return the first part of `namespace/name`."""
    return policy.partition("/")[0]
