"""All profiles of a gateway: which one a server has, and which routes a service has."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cache
from pathlib import Path

import yaml

from trimtab_gateway.profiles.builder import Document, build_profile, merge
from trimtab_gateway.profiles.profile import HTTP, OPENAI, ModelCard, PageTest, Profile
from trimtab_gateway.profiles.routes import Route, RouteClass, RouteTable

SHIPPED_FOLDER = Path(__file__).with_name("shipped")


class Profiles:
    """The shipped profiles and a user's valid documents. One with a known name extends that profile.

    Attributes:
        http: the profile of an unrecognised server.
        openai: the same if it lists its models.
        state_names: the names of all ids in requests.
        prompt_routes: the engines' own routes with a prompt. This and the next two spare a search of all services.
        listing_paths: the paths of the servers' own lists of models.
        model_routes: the routes that name a model in the path.
        model_field_routes: those that name it in a field of their own.
    """

    def __init__(self, additions: Sequence[Document] = ()) -> None:
        documents = dict(shipped_documents())
        for addition in additions:
            name = addition["name"]
            if name in documents:
                documents[name] = merge(documents[name], addition)
            else:
                documents = {name: addition, **documents}  # so that it is recognised first
        self._by_name = {name: _resolve(name, documents) for name in documents}
        self._tables: dict[frozenset[Profile], RouteTable] = {}
        self.http = self[HTTP]
        self.openai = self[OPENAI]
        self.state_names = frozenset(name for each in self for name in (*each.state.ids, *each.state.client_ids))
        self.prompt_routes = RouteTable(route for route in self._all_routes() if route.prompt)
        self.listing_paths = frozenset(each.listing.path for each in self if each.listing)
        self.model_routes = RouteTable(filter(_has_model_in_path, self._all_routes()))
        self.model_field_routes = tuple(route for route in self._all_routes() if route.model_field)

    def __getitem__(self, name: str) -> Profile:
        return self._by_name[name]

    def __iter__(self) -> Iterator[Profile]:
        return iter(self._by_name.values())

    # Recognition

    def recognise_models(self, cards: Collection[ModelCard]) -> Profile:
        """Return the profile of a server that lists these models. The most specific test wins."""
        owners = (profile for profile in self if profile.model_test and any(map(profile.owns, cards)))
        return max(owners, key=lambda profile: sum(map(bool, profile.model_test or ())), default=self.openai)

    def engine_paths(self, cards: Mapping[str, ModelCard] | None) -> list[str]:
        """Return the pages that may identify a server whose models do not. None stands for an unreadable list."""
        pages = (page for profile in self if profile.lists_models for page in profile.pages)
        return list(dict.fromkeys(page.path for page in pages if _is_worth_reading(page, cards)))

    def app_paths(self) -> list[str]:
        """Return the pages that may identify a server without `GET /v1/models`."""
        return list(dict.fromkeys(page.path for profile in self if not profile.lists_models for page in profile.pages))

    def recognise_page(self, path: str, content: bytes, *, is_error: bool = False) -> Profile | None:
        """Return the profile of a server that has this page, if there is one. An error counts only by its text."""
        for profile in self if content else ():
            pages = (page for page in profile.pages if page.pattern.pattern or not is_error)
            if any(page.path == path and page.pattern.search(content) for page in pages):
                return profile
        return None

    # Routes

    def routes_for(self, profiles: frozenset[Profile]) -> RouteTable:
        """Return the routes of a service whose servers have these profiles.

        A server that lists models may be an engine that was not recognised, so it also gets the routes of all those.
        """
        if profiles not in self._tables:
            own = [profile for profile in self if profile in profiles and not profile.is_generic]
            if any(profile.lists_models for profile in profiles):
                own += [self.openai, *(profile for profile in self if profile.lists_models)]
            routes = [route for profile in own for route in profile.own_routes.routes]
            if not own:
                routes = [route for route in self.http.own_routes.routes if not _is_convention(route)]
            conventions = [replace(each, is_listed=False) for each in self._all_routes() if _is_convention(each)]
            self._tables[profiles] = RouteTable([*routes, *conventions])
        return self._tables[profiles]

    def commands_of_any_server(self) -> list[Route]:
        """Return the commands that an application's key may not send to any server."""
        return [each for each in self._all_routes() if each.on_any_server and each.route_class is RouteClass.COMMAND]

    def _all_routes(self) -> Iterator[Route]:
        return (route for profile in self for route in profile.own_routes.routes)


@cache
def shipped_documents() -> Mapping[str, Document]:
    """Read the shipped profiles. A test validates them, which spares each gateway the import of pydantic."""
    loader = getattr(yaml, "CSafeLoader", yaml.SafeLoader)
    paths = sorted(SHIPPED_FOLDER.glob("*.yaml"))
    return {path.stem: yaml.load(path.read_bytes(), loader) for path in paths}  # noqa: S506 - both are safe


@cache
def shipped_profiles() -> Profiles:
    """Return the profiles of a gateway without `--profiles`."""
    return Profiles()


def _resolve(name: str, documents: Mapping[str, Document]) -> Profile:
    """Build a profile with what it inherits. `routes_for` adds the routes of `openai`."""
    document = documents[name]
    while parent := documents[name].get("extends"):
        name = parent
        omitted: tuple[str, ...] = ("title", "recognise", "routes") if name == OPENAI else ("title", "recognise")
        omitted += ("combine",) if name == HTTP else ()  # those rules apply on any server
        document = merge({key: value for key, value in documents[name].items() if key not in omitted}, document)
    return build_profile(document, lists_models=name == OPENAI)


def _has_model_in_path(route: Route) -> bool:
    return any("model" in pattern.placeholders for pattern in route.patterns)


def _is_convention(route: Route) -> bool:
    """Return whether a route has its class on any server. Another server's `/pause` may well run its model."""
    return route.on_any_server and route.route_class is RouteClass.CHEAP


def _is_worth_reading(page: PageTest, cards: Mapping[str, ModelCard] | None) -> bool:
    """Return whether a server with these models could have a page. An owner is known only from a model."""
    test = page.if_models
    if test is None:
        return True
    return cards is not None and bool(cards or not test.owner) and all(map(test.passes, cards.values()))
