"""Classifies one service's requests, by its servers' profiles and else by their responses. This module is pure."""

from collections.abc import Collection
from functools import lru_cache

from trimtab_gateway.profiles.catalog import Profiles
from trimtab_gateway.profiles.combine_rules import CombineRule
from trimtab_gateway.profiles.patterns import normalize
from trimtab_gateway.profiles.profile import Profile, StateRules
from trimtab_gateway.profiles.routes import CACHED_PATHS, MAX_CACHED_CHARACTERS, UNKNOWN_ROUTE, Route, RouteClass
from trimtab_gateway.request.headers import Classification, Request
from trimtab_gateway.request.ids import ids_in_url
from trimtab_gateway.request.open_streams import OpenStreams
from trimtab_gateway.request.route_history import RouteHistories


def may_run_model(route: Route, method: str, *, is_llm: bool) -> bool:
    """Return whether a request may be inference, judged by its route alone. An LLM runs on no unlisted GET."""
    if route is UNKNOWN_ROUTE and is_llm:
        return method == "POST"
    return route.route_class is RouteClass.INFERENCE and method not in ("HEAD", "OPTIONS")


@lru_cache(CACHED_PATHS)
def _find_combine_rules(profiles: tuple[Profile, ...], path: str) -> tuple[CombineRule, ...]:
    """Return these profiles' rules for a path, or none if any of the servers batches by itself."""
    if any(profile.batches for profile in profiles):
        return ()
    path = normalize(path)
    return tuple(rule for profile in profiles for rule in profile.combine_rules if rule.matches(path))


class ServiceRoutes:
    """The routes of one service.

    Attributes:
        profiles: those of its servers. They stay while it has none, as when it is scaled to zero.
        has_allowlist: whether an application's key gets only the routes that are listed.
        state: how its requests name what one server holds.
    """

    def __init__(self, catalog: Profiles) -> None:
        self._catalog = catalog
        self._is_llm = False
        self.profiles: frozenset[Profile] = frozenset()
        self.table = catalog.routes_for(self.profiles)
        self.has_allowlist = False
        self.state = catalog.http.state
        self._combine_profiles: tuple[Profile, ...] = (catalog.http,)
        self.histories = RouteHistories()
        self.open_streams = OpenStreams()

    def set_profiles(self, profiles: Collection[Profile], *, is_llm: bool, has_openai_api: bool = False) -> None:
        """Take the routes of these profiles. The policy may say that servers are LLMs before they are recognised."""
        catalog = self._catalog
        self._is_llm = is_llm
        self.profiles = frozenset(profiles) or self.profiles
        lists_models = is_llm or has_openai_api
        applied = self.profiles | {catalog.openai} if lists_models else self.profiles or frozenset({catalog.http})
        self.table = catalog.routes_for(applied)
        self.has_allowlist = lists_models or any(profile.has_allowlist for profile in applied)
        by_precedence = sorted(applied, key=lambda profile: (profile.is_generic, profile.name))
        self.state = next((each.state for each in by_precedence if each.state != StateRules()), StateRules())
        self._combine_profiles = (*(each for each in by_precedence if each is not catalog.http), catalog.http)

    @property
    def is_guarded(self) -> bool:
        """Whether it refuses an application's key more than Envoy does on any server."""
        return self.has_allowlist or any(route.needs_admin and not route.on_any_server for route in self.table.routes)

    def classify(self, request: Request) -> Classification:
        """Return a request's class. The request keeps it, so that all stages agree."""
        if request.classification is None:
            request.classification = self._classify(request)
        return request.classification

    def combine_rules(self, request: Request) -> tuple[CombineRule, ...]:
        """Return the rules by which a request could be combined. The first whose input its body has applies."""
        if request.method != "POST" or len(request.path) > MAX_CACHED_CHARACTERS:
            return ()
        if not self.classify(request).route.may_combine:
            return ()
        return _find_combine_rules(self._combine_profiles, request.path)

    def _classify(self, request: Request) -> Classification:
        method = request.method
        path = request.path
        route, values = self.table.find(method, path)
        history = self.histories.of_request(method, path) if route is UNKNOWN_ROUTE else None
        is_inference = may_run_model(route, method, is_llm=self._is_llm)
        if history is not None and method in ("GET", "DELETE"):
            # A plain GET's id may be a seed or a voice, so `FollowUp` first looks it up.
            names_state = (method == "DELETE" or request.is_websocket) and ids_in_url(request.target)
            is_inference = is_inference and not (self.histories.is_poll(history) or names_state)
        elif is_inference:
            self.histories.has_other_work = True
        is_prediction = is_inference and not (self._is_llm and request.calls_generation_api)
        return Classification(route, values, history, is_inference, is_prediction)
