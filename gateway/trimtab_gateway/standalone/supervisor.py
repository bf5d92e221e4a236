"""Starts and stops the services of the servers that the user has listed, as those come and go."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from trimtab.balancer.shared_state import SharedState
from trimtab.contract import GatewaySettings, Keys
from trimtab_gateway.pool.dns import Resolver
from trimtab_gateway.pool.membership import StaticMembership
from trimtab_gateway.pool.pool import Server
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service
from trimtab_gateway.standalone.apps import GRPC_APP, describe_mixture
from trimtab_gateway.standalone.grouping import HTTP_GROUP, LLM_GROUP, group_servers
from trimtab_gateway.standalone.inspection import Identity
from trimtab_gateway.standalone.monitor import ServerMonitor
from trimtab_gateway.standalone.names import Entry, NamedServices, name_services, service_name_of
from trimtab_gateway.standalone.url_file import UrlFile, UrlList
from trimtab_gateway.tasks import BackgroundTasks, is_cancelled

REREAD_SECONDS = 0.5
"""Interval for reading the file of URLs. It is polled, because network file systems do not report changes."""
FIRST_CHECK_SECONDS = 0.9
"""How long the first requests wait for all servers to be identified. One that is slower joins later."""
FIRST_APP_CHECK_SECONDS = 5.0
"""The same if the servers may be apps, whose requests can fail until all of them are recognised."""
PREFILL_SUFFIX = ".prefill"
NO_URLS = "no server is listed; add URLs to the file"

log = logging.getLogger("gateway")


@dataclass(frozen=True, slots=True)
class ServiceSettings:
    """What the flags and the policy say about the services.

    Attributes:
        namespace: the first part of each service's name.
        llm: the settings for LLM servers.
        other: those for any other server.
        limit_for: returns the concurrency limit for a number of servers; None if there is none.
        has_stated_slo: whether the user chose the admission targets.
        has_slots: whether `--slots` is given. A server of no known LLM engine then counts as another server.
        may_infer_slots: whether to infer each server's slots if none are configured, and hold requests for them.
        entries: the servers that the command line and the policies list, with the names of their services.
        by_service: the settings of the services that have a policy of their own.
    """

    namespace: str = "serve"
    llm: GatewaySettings = field(default_factory=GatewaySettings)
    other: GatewaySettings = field(default_factory=GatewaySettings)
    limit_for: Callable[[int], int | None] = lambda _: None
    has_stated_slo: bool = True
    has_slots: bool = False
    may_infer_slots: bool = True
    entries: tuple[Entry, ...] = ()
    by_service: Mapping[str, ServiceSettings] = field(default_factory=dict)

    def for_service(self, given_names: Sequence[str]) -> ServiceSettings:
        """Return a service's settings. The `routing.models` of a common policy are those of the unnamed servers."""
        if not given_names:
            return self
        for name in map(service_name_of, given_names):
            if name in self.by_service:
                return self.by_service[name]
        return replace(self, llm=replace(self.llm, models=None), other=replace(self.other, models=None))


@dataclass(frozen=True, slots=True)
class ListedServers:
    """Where the servers and their state come from.

    Attributes:
        urls: those on the command line.
        prefill_urls: those of them that have the prefill role.
        inspect: returns the identity of a server.
        connect: returns an asyncio Redis client for the shard of a key, or None to share nothing.
        prefix_key: a secret for hashing prompts.
    """

    urls: Sequence[str]
    inspect: Callable[[Upstream, Identity], Awaitable[Identity]]
    settings: ServiceSettings
    file: UrlFile | None = None
    connect: Callable[[str], Any] = lambda _: None
    prefix_key: str = ""
    prefill_urls: Sequence[str] = ()


@dataclass(slots=True)
class _Running:
    """A service, its background task, its membership source, and whether its servers are known to differ."""

    service: Service
    task: asyncio.Task[None]
    membership: StaticMembership
    is_mixed: bool = False


class StaticSupervisor:
    """Keeps one service for each given name, and one for each base model among the other servers."""

    def __init__(self, listed: ListedServers, directory: Directory, tasks: BackgroundTasks) -> None:
        self._listed = listed
        self._directory = directory
        self._tasks = tasks
        self._resolver = Resolver(directory.shared.clock)
        self._url_of: dict[str, str] = {}  # by endpoint
        self._named = NamedServices()
        self._monitors: dict[str, ServerMonitor] = {}
        self._monitor_tasks: dict[str, asyncio.Task[None]] = {}
        self._running: dict[str, _Running] = {}
        self._service_of: dict[str, Service] = {}
        self._is_regroup_due = False

    def start(self) -> None:
        """Start following the servers. The gateway is not ready until they have been checked, or that takes long."""
        self._directory.is_complete = False
        self._apply_list()
        asyncio.get_running_loop().call_later(FIRST_CHECK_SECONDS, self._mark_complete_unless_apps)
        asyncio.get_running_loop().call_later(FIRST_APP_CHECK_SECONDS, self._mark_complete)
        self._tasks.start(self._follow_dns)
        if self._listed.file is not None:
            self._tasks.start(self._follow_file)

    def apply_settings(self, settings: ServiceSettings) -> None:
        """Apply a new version of the policy. The services keep their names."""
        self._listed = replace(self._listed, settings=replace(settings, namespace=self._listed.settings.namespace))
        self._apply_list()

    async def _follow_dns(self) -> None:
        """Apply changes of the listed names' addresses, until cancelled."""
        while not is_cancelled():
            down = [endpoint for each in self._running.values() for endpoint in each.service.pool.down_endpoints()]
            await self._resolver.resolve_due(down, self._apply_list)
            await asyncio.sleep(REREAD_SECONDS)

    async def _follow_file(self) -> None:
        """Apply changes of the file of URLs, until cancelled."""
        while (file := self._listed.file) is not None and not is_cancelled():
            await asyncio.sleep(REREAD_SECONDS)
            before = file.current
            if await asyncio.to_thread(file.refresh) != before:
                self._apply_list()

    def _apply_list(self) -> None:
        """Monitor the servers that are listed now, and no others."""
        listed = self._listed
        in_file = listed.file.current if listed.file else UrlList()
        self._named = name_services((*listed.settings.entries, *in_file.entries))
        urls = dict.fromkeys((*listed.urls, *self._named.service_of, *in_file.urls))
        self._resolver.set_endpoints(urls)
        identities = {url: self._monitors[endpoint].identity for endpoint, url in self._url_of.items()}
        self._url_of = {endpoint: url for url in urls for endpoint in self._resolver.expand(url)}
        for endpoint in self._monitors.keys() - self._url_of.keys():
            self._monitor_tasks.pop(endpoint).cancel()
            if self._monitors.pop(endpoint).is_checked:
                self._tasks.start(partial(self._log_drain, endpoint, self._find_server(endpoint).address))
        for endpoint, url in self._url_of.items():
            if endpoint not in self._monitors:
                monitor = ServerMonitor(
                    endpoint,
                    self._directory.shared,
                    self._find_server,
                    listed.inspect,
                    self._on_change,
                    fleet_size=lambda: len(self._monitors),
                )
                monitor.identity = identities.get(url, monitor.identity)  # so that the name's service goes on
                self._monitors[endpoint] = monitor
                self._monitor_tasks[endpoint] = self._tasks.start(monitor.run)
        self._regroup()

    async def _log_drain(self, endpoint: str, address: str) -> None:
        """Log that a server was removed, and when its last request has ended, unless it is listed again by then."""
        if self._is_listed(address):  # under another name
            return
        log.info("%s is no longer listed, so it gets no more requests", endpoint)
        assignments = self._directory.shared.assignments
        while True:
            await asyncio.sleep(REREAD_SECONDS)
            if self._is_listed(address):
                return
            if not any(assignment.address == address for assignment in assignments.values()):
                if self._directory.shared.has_bypassed:
                    log.info("%s may still run requests that Envoy sent by itself; check before you stop it", endpoint)
                else:
                    log.info("%s is drained and idle: this gateway has no requests in flight on it", endpoint)
                return

    def _is_listed(self, address: str) -> bool:
        """Return whether any service has a server at an address."""
        return any(running.service.pool.server_at(address) for running in self._running.values())

    def _find_server(self, endpoint: str) -> Server:
        """Return a listed server's record."""
        return self._service_of[endpoint].pool.members[endpoint]

    def _on_change(self) -> None:
        """Regroup the servers soon, once for all that change at the same time."""
        if not self._is_regroup_due:
            self._is_regroup_due = True
            self._tasks.start(self._regroup_if_due)

    async def _regroup_if_due(self) -> None:
        """Regroup in a task, whose errors are noticed."""
        self._is_regroup_due = False
        self._regroup()

    def _regroup(self) -> None:
        """Give each service its servers. One service remains without any, to answer that there are none."""
        groups = self._group() or {min(self._running, default=HTTP_GROUP): []}
        # Otherwise Envoy's direct routes would not remove the path prefix of a single named service.
        self._directory.shared.routes_by_model = len(groups) > 1 or bool(self._named.given_names)
        self._service_of = {}
        self._directory.grpc_services.clear()
        prefill_names = self._separate_prefill(groups)
        for name, endpoints in groups.items():
            running = self._running.get(name) or self._add(name)
            monitors = [self._monitors[endpoint] for endpoint in endpoints]
            given_names = self._named.given_names.get(name.removesuffix(PREFILL_SUFFIX), ())
            self._service_of.update(dict.fromkeys(endpoints, running.service))
            self._directory.set_given_names(running.service, given_names)
            self._update(running, monitors, self._listed.settings.for_service(given_names), prefill_names.get(name))
            self._compare_apps(running, monitors)
        self._directory.aliases = self._find_aliases()
        for name in self._running.keys() - groups.keys():
            running = self._running.pop(name)
            self._directory.remove(running.service)
            running.task.cancel()
        if all(monitor.is_checked for monitor in self._monitors.values()) and not self._resolver.unresolved():
            self._mark_complete()

    def _group(self) -> dict[str, list[str]]:
        """Return the endpoints of each service. A server without a name never joins a named service."""
        groups: dict[str, list[str]] = {name: [] for name in self._named.given_names}
        unnamed = {}
        for endpoint, monitor in self._monitors.items():
            if name := self._named.service_of.get(self._url_of[endpoint]):
                groups[name].append(endpoint)
            else:
                unnamed[endpoint] = monitor.identity
        taken = {service_name_of(name) for names in self._named.given_names.values() for name in names}
        has_declared_models = self._listed.settings.llm.models is not None
        for name, endpoints in group_servers(unnamed, is_one_service=has_declared_models).items():
            groups[f"{name}.unnamed" if name in taken else name] = endpoints
        return groups

    def _find_aliases(self) -> dict[str, Service]:
        """Return the further names by which a path or a header selects a service."""
        aliases = {
            service_name_of(model) or LLM_GROUP: self._service_of[endpoint]
            for endpoint, monitor in self._monitors.items()
            for model in (monitor.identity.swaps_models and monitor.identity.models) or ()
        }
        for group, names in self._named.given_names.items():
            for name in names:
                aliases[name.lower()] = aliases[service_name_of(name)] = self._running[group].service
        return aliases | {f"{self._listed.settings.namespace}/{name}": service for name, service in aliases.items()}

    def _compare_apps(self, running: _Running, monitors: Sequence[ServerMonitor]) -> None:
        """Note a service's protocol, and warn when its servers begin to differ in that or in their application."""
        apps = {monitor.endpoint: monitor.identity.app for monitor in monitors if monitor.identity.app}
        if set(apps.values()) == {GRPC_APP}:
            self._directory.grpc_services.add(running.service)
        mixture = describe_mixture(apps)
        if mixture and not running.is_mixed:
            log.warning("%s: %s", running.service.policy, mixture)
        running.is_mixed = bool(mixture)

    def _separate_prefill(self, groups: dict[str, list[str]]) -> dict[str, str]:
        """Move each group's prefill servers into a group of their own, and return its name by that of the rest."""
        names = {}
        for name, endpoints in list(groups.items()):
            if prefill := [each for each in endpoints if self._url_of[each] in self._listed.prefill_urls]:
                names[name] = name + PREFILL_SUFFIX
                groups[names[name]] = prefill
                groups[name] = [each for each in endpoints if each not in prefill]
        return names

    def _add(self, name: str) -> _Running:
        """Start a service without servers."""
        listed = self._listed
        shared = self._directory.shared
        policy = f"{listed.settings.namespace}/{name}"
        redis = listed.connect(Keys(policy).ranking)
        state = SharedState(policy, redis, prefix_key=listed.prefix_key, expects_ranking=False, clock=shared.clock)
        service = Service(state, redis, shared)
        membership = StaticMembership("the command line" if listed.file is None else "--url-file")
        service.pool.sources = (membership,)
        service.pool.addresses.resolver = self._resolver
        self._running[name] = running = _Running(service, self._tasks.start(service.run, redis), membership)
        self._directory.add(service)
        return running

    def _update(
        self, running: _Running, monitors: Sequence[ServerMonitor], stated: ServiceSettings, prefill: str | None
    ) -> None:
        """Give a service its servers, and the settings for their kind."""
        listed = self._listed
        kinds = {monitor.identity.llm_kind for monitor in monitors if monitor.identity.profile is None}
        unrecognised = self._directory.shared.profiles.openai.title
        is_llm = bool(prefill or kinds - ({"", unrecognised} if stated.has_slots else {""}))
        has_identified = any(monitor.is_identified for monitor in monitors)
        running.membership.listed = [monitor.member(has_identified_peer=has_identified) for monitor in monitors]
        file_problem = listed.file.current.problem if listed.file else ""
        if_empty = (
            "no decode server has this model; give both roles the same --served-model-name" if prefill else NO_URLS
        )
        running.membership.problem = file_problem or self._named.problem or ("" if monitors else if_empty)
        settings = stated.llm if is_llm else stated.other
        pool = running.service.pool
        pool.policy_settings = replace(settings, prefill=prefill)
        pool.limit_for = stated.limit_for
        pool.has_stated_slo = stated.has_stated_slo or (stated.has_slots and not is_llm)
        pool.may_infer_slots = stated.may_infer_slots
        is_known = has_identified and stated.has_stated_slo
        running.service.wanted_targets = stated.llm.admission if is_known else None
        running.service.ignores_slots = stated.has_slots and is_llm
        pool.update()

    def _mark_complete_unless_apps(self) -> None:
        """Stop waiting for the slow servers if others can take their requests."""
        known = [monitor.identity for monitor in self._monitors.values() if monitor.is_identified]
        if known and not any(identity.profile for identity in known):
            self._mark_complete()

    def _mark_complete(self) -> None:
        """Let the gateway become ready."""
        if not self._directory.is_complete:
            self._directory.is_complete = True
            self._directory.on_change()
