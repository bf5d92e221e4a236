"""The services of `trimtab serve`, which follow the listed servers as those come and go."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from trimtab.balancer.shared_state import SharedState
from trimtab_gateway.pool.apps import GRPC_APP, describe_mixture
from trimtab_gateway.pool.dns import Resolver
from trimtab_gateway.pool.identify import Identity, Inspection
from trimtab_gateway.pool.membership import StaticMembership, listed_member
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.request.service_names import service_name_of
from trimtab_gateway.runtime.tasks import BackgroundTasks, is_cancelled
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service
from trimtab_gateway.services.supervisor import Supervisor
from trimtab_gateway.services.unidentified import Unidentified
from trimtab_gateway.standalone.fleet import Fleet, ServerKind
from trimtab_gateway.standalone.grouping import HTTP_GROUP, LLM_GROUP, find_differing_app_models, group_servers
from trimtab_gateway.standalone.names import NamedServices, name_services
from trimtab_gateway.standalone.url_file import UrlFile, UrlList

REREAD_SECONDS = 0.5
"""Interval for reading the URLs and policies. They are polled, because network file systems report no changes."""
FIRST_CHECK_SECONDS = 10.0
"""The longest wait for all servers at the start. With less, a distant server's requests may reach another model."""
PREFILL_SUFFIX = ".prefill"
NO_URLS = "no server is listed; add URLs to the file"

log = logging.getLogger("gateway")


@dataclass(frozen=True, slots=True)
class ListedServers:
    """Where the servers and their state come from.

    Attributes:
        urls: those on the command line.
        prefill_urls: those of them that have the prefill role.
        inspect: returns the identity of a server.
        connect: returns an asyncio Redis client for the shard of a key, or None to share nothing.
        prefix_key: a secret for hashing prompts.
        refresh_fleet: returns the fleet by the current policies, and may block; None if there are none.
    """

    urls: Sequence[str]
    inspect: Callable[[Upstream, Identity], Awaitable[Identity]]
    fleet: Fleet
    file: UrlFile | None = None
    connect: Callable[[str], Any] = lambda _: None
    prefix_key: str = ""
    prefill_urls: Sequence[str] = ()
    refresh_fleet: Callable[[], Fleet] | None = None


class ListedServices:
    """Keeps one service for each given name, and one for each base model among the other servers."""

    def __init__(self, listed: ListedServers, directory: Directory, tasks: BackgroundTasks) -> None:
        self._listed = listed
        self._directory = directory
        self._tasks = tasks
        self._resolver = Resolver(directory.shared.clock)
        self._url_of: dict[str, str] = {}  # by endpoint
        self._named = NamedServices()
        self._inspections: dict[str, Inspection] = {}
        clock = directory.shared.clock
        create_state = partial(SharedState, prefix_key=listed.prefix_key, expects_ranking=False, clock=clock)
        self._supervisor = Supervisor(directory, tasks, listed.connect, create_state)
        self._supervisor.on_drained = self._on_change
        self._services: dict[str, Service] = {}  # by the name within the namespace
        self._mixed: set[str] = set()  # the policies whose servers are known to differ
        self._service_of: dict[str, Service] = {}
        self._app_models: dict[str, tuple[str, ...]] = {}  # by endpoint
        self._is_regroup_due = False

    def start(self) -> None:
        """Start following the servers. The gateway is not ready until all have replied, or that takes long."""
        self._apply_list()
        asyncio.get_running_loop().call_later(FIRST_CHECK_SECONDS, self._supervisor.mark_complete)
        self._tasks.start(self._follow_dns)
        if self._listed.file or self._listed.refresh_fleet:
            self._tasks.start(self._follow_files)

    def apply_fleet(self, fleet: Fleet) -> None:
        """Apply a new version of the policies."""
        if fleet is not self._listed.fleet:
            self._listed = replace(self._listed, fleet=fleet)
            self._apply_list()

    async def _follow_dns(self) -> None:
        """Apply changes of the listed names' addresses, until cancelled."""
        while not is_cancelled():
            down = [endpoint for each in self._services.values() for endpoint in each.pool.health.down_endpoints()]
            await self._resolver.resolve_due(down, self._apply_list)
            await asyncio.sleep(REREAD_SECONDS)

    async def _follow_files(self) -> None:
        """Apply changes of the file of URLs and of the policies, until cancelled."""
        while not is_cancelled():
            await asyncio.sleep(REREAD_SECONDS)
            if (file := self._listed.file) is not None:
                before = file.current
                if await asyncio.to_thread(file.refresh) != before:
                    self._apply_list()
            if self._listed.refresh_fleet is not None:
                self.apply_fleet(await asyncio.to_thread(self._listed.refresh_fleet))

    def _apply_list(self) -> None:
        """Follow the servers that are listed now, and no others."""
        listed = self._listed
        in_file = listed.file.current if listed.file else UrlList()
        self._named = name_services((*listed.fleet.entries, *in_file.entries))
        urls = dict.fromkeys((*listed.urls, *self._named.service_of, *in_file.urls))
        self._resolver.set_endpoints(urls)
        identities = {url: self._inspections[endpoint].identity for endpoint, url in self._url_of.items()}
        self._url_of = {endpoint: url for url in urls for endpoint in self._resolver.expand(url)}
        self._inspections = {each: known for each, known in self._inspections.items() if each in self._url_of}
        for endpoint, url in self._url_of.items():
            if endpoint not in self._inspections:
                identity = identities.get(url, Identity())  # so that the name's service goes on
                self._inspections[endpoint] = Inspection(
                    listed.inspect, self._on_change, lambda: len(self._url_of), identity
                )
        self._regroup()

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
        groups = self._group() or {min(self._services, default=HTTP_GROUP): []}
        # Otherwise Envoy's direct routes would not remove the path prefix of a single named service.
        self._directory.shared.routes_by_model = len(groups) > 1 or bool(self._named.given_names)
        self._service_of = {}
        self._directory.grpc_services.clear()
        prefill_names = self._separate_prefill(groups)
        self._services = {}
        for name, endpoints in groups.items():
            policy = f"{self._listed.fleet.namespace}/{name}"
            self._services[name] = service = self._supervisor.ensure_running(policy, self._prepare)
            inspections = {endpoint: self._inspections[endpoint] for endpoint in endpoints}
            given_names = self._named.given_names.get(name.removesuffix(PREFILL_SUFFIX), ())
            self._service_of.update(dict.fromkeys(endpoints, service))
            self._directory.set_given_names(service, given_names)
            self._update(service, inspections, given_names, prefill_names.get(name))
            self._compare_apps(service, inspections)
        self._directory.aliases = self._find_aliases()
        self._directory.unidentified = self._find_unidentified()
        stopped = self._supervisor.keep_only({service.policy for service in self._services.values()})
        self._mixed.difference_update(stopped)
        self._directory.shared.routes_by_model |= any(
            each.pool.members.has_awaited_results for each in self._directory.retired
        )
        if all(each.has_replied for each in self._inspections.values()) and not self._resolver.unresolved():
            self._supervisor.mark_complete()

    def _group(self) -> dict[str, list[str]]:
        """Return the endpoints of each service. A server without a name never joins a named service."""
        groups: dict[str, list[str]] = {name: [] for name in self._named.given_names}
        unnamed = {}
        for endpoint, each in self._inspections.items():
            if name := self._named.service_of.get(self._url_of[endpoint]):
                groups[name].append(endpoint)
            else:
                unnamed[endpoint] = each.identity
        taken = {service_name_of(name) for names in self._named.given_names.values() for name in names}
        has_declared_models = self._listed.fleet.common[ServerKind.LLM_ENGINE].models is not None
        self._app_models = find_differing_app_models(unnamed)
        for name, endpoints in group_servers(unnamed, is_one_service=has_declared_models).items():
            groups[f"{name}.unnamed" if name in taken else name] = endpoints
        return groups

    def _find_unidentified(self) -> Unidentified | None:
        """Return a server that may have any unlisted model, if another one could answer in its place."""
        listed_models = frozenset(model for each in self._inspections.values() for model in each.identity.listed_models)
        known = {self._service_of[endpoint] for endpoint, each in self._inspections.items() if not each.may_hide_models}
        candidates = []
        for endpoint, each in self._inspections.items() if listed_models else ():
            service = self._service_of[endpoint]
            is_named = self._url_of[endpoint] in self._named.service_of
            is_replica = is_named and service in known
            if each.may_hide_models and not is_replica and service.pool.settings.models is None:
                problem = each.identity.error or each.identity.app_models_error
                candidates.append(Unidentified(endpoint, problem, listed_models, each.identity.is_blank))
        return min(candidates, key=lambda each: each.is_blank, default=None)

    def _find_aliases(self) -> dict[str, Service]:
        """Return the further names by which a path or a header selects a service."""
        aliases = {
            service_name_of(model) or LLM_GROUP: self._service_of[endpoint]
            for endpoint, each in self._inspections.items()
            for model in (each.identity.swaps_models and each.identity.models) or ()
        }
        for endpoint, each in self._inspections.items():  # a shared model may have put it into another's service
            if each.identity.models and self._url_of[endpoint] not in self._named.service_of:
                aliases.setdefault(service_name_of(each.identity.models[0]) or LLM_GROUP, self._service_of[endpoint])
        for group, names in self._named.given_names.items():
            for name in names:
                aliases[name.lower()] = aliases[service_name_of(name)] = self._services[group]
        return aliases | {f"{self._listed.fleet.namespace}/{name}": service for name, service in aliases.items()}

    def _compare_apps(self, service: Service, inspections: Mapping[str, Inspection]) -> None:
        """Note a service's protocol, and warn when its servers begin to differ in that or in their application."""
        apps = {endpoint: each.identity.app for endpoint, each in inspections.items() if each.identity.app}
        if set(apps.values()) == {GRPC_APP}:
            self._directory.grpc_services.add(service)
        mixture = describe_mixture(apps)
        if not mixture:
            self._mixed.discard(service.policy)
        elif service.policy not in self._mixed:
            self._mixed.add(service.policy)
            log.warning("%s: %s", service.policy, mixture)

    def _separate_prefill(self, groups: dict[str, list[str]]) -> dict[str, str]:
        """Move each group's prefill servers into a group of their own, and return its name by that of the rest."""
        names = {}
        for name, endpoints in list(groups.items()):
            if prefill := [each for each in endpoints if self._url_of[each] in self._listed.prefill_urls]:
                names[name] = name + PREFILL_SUFFIX
                groups[names[name]] = prefill
                groups[name] = [each for each in endpoints if each not in prefill]
        return names

    def _prepare(self, service: Service) -> None:
        """Have a new service share the lookups of the listed names."""
        service.pool.members.addresses.resolver = self._resolver

    def _update(
        self, service: Service, inspections: Mapping[str, Inspection], given_names: Sequence[str], prefill: str | None
    ) -> None:
        """Give a service its servers, and the settings for their kind."""
        listed = self._listed
        has_identified = any(each.is_identified for each in inspections.values())
        generic = self._directory.shared.profiles.http
        members = [
            replace(
                listed_member(endpoint, each, generic, has_identified_peer=has_identified),
                app_models=self._app_models.get(endpoint, ()),
            )
            for endpoint, each in inspections.items()
        ]
        file_problem = listed.file.current.problem if listed.file else ""
        if_empty = (
            "no decode server has this model; give both roles the same --served-model-name" if prefill else NO_URLS
        )
        problem = file_problem or self._named.problem or ("" if inspections else if_empty)
        kind = ServerKind.LLM_ENGINE if prefill else self._kind_of(inspections)
        settings = listed.fleet.settings_of(given_names)[kind]
        notices = settings.notices if has_identified else ()
        pool = service.pool
        pool.members.sources = (StaticMembership(self._name_source(inspections), members, problem),)
        pool.policy_settings = replace(settings, prefill=prefill, notices=notices)
        pool.update()

    def _kind_of(self, inspections: Mapping[str, Inspection]) -> ServerKind:
        """Return the most specific kind among a service's servers."""
        titles = {each.identity.llm_kind for each in inspections.values() if each.identity.profile is None} - {""}
        profiles = self._directory.shared.profiles
        if engines := titles - {profiles.openai.title}:
            is_unbatched = engines <= {profile.title for profile in profiles if not profile.batches}
            return ServerKind.UNBATCHED_ENGINE if is_unbatched else ServerKind.LLM_ENGINE
        return ServerKind.OPENAI_COMPATIBLE if titles else ServerKind.PLAIN

    def _name_source(self, inspections: Mapping[str, Inspection]) -> str:
        """Say where a service's servers are listed, for the log."""
        in_policies = {entry.url for entry in self._listed.fleet.entries}.difference(self._listed.urls)
        if any(self._url_of[endpoint] in in_policies for endpoint in inspections):
            return "--policy"
        return "the command line" if self._listed.file is None else "--url-file"
