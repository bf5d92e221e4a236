"""What the gateway knows about one kind of server. `schema` describes the fields. This module is pure."""

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from trimtab_gateway.engines.readers import Reader
from trimtab_gateway.profiles.combine_rules import CombineRule
from trimtab_gateway.profiles.routes import RouteTable

HTTP = "http"
OPENAI = "openai"
METRICS_PATH = "/metrics"

type ModelCard = Mapping[str, Any]
"""One entry of `GET /v1/models`."""


class ModelTest(NamedTuple):
    """A test for an entry of `GET /v1/models`. An empty field tests nothing."""

    owner: str = ""
    has: str = ""
    name_contains: str = ""

    def passes(self, card: ModelCard) -> bool:
        """Return whether an entry passes."""
        has_field = not self.has or self.has in card
        return self.owner in ("", card.get("owned_by")) and has_field and self.name_contains in card.get("id", "")


class PageTest(NamedTuple):
    """A page, and what it must contain. With `if_models`, it is read only if all of a server's models pass that."""

    path: str
    pattern: re.Pattern[bytes]
    if_models: ModelTest | None = None


class ModelListing(NamedTuple):
    """A server's own list of models.

    Attributes:
        field: the field that holds the entries; empty if the response is the list itself.
        where: the values with which an entry can answer requests.
    """

    method: str
    path: str
    field: str
    where: Mapping[str, str]

    def is_usable(self, entry: ModelCard) -> bool:
        """Return whether a listed model can answer requests."""
        return all(entry.get(name) == value for name, value in self.where.items())


class CacheRules(NamedTuple):
    """How an LLM server caches prompts."""

    shares_prefixes: bool
    shares_context: bool
    is_only_in_slots: bool


class StateRules(NamedTuple):
    """The names by which a request refers to what one server holds.

    Attributes:
        sticky: `cookie` or `address`, if that keeps a client on one server on every route, listed or not.
    """

    ids: tuple[str, ...] = ()
    client_ids: tuple[str, ...] = ()
    has_cookie: bool = False
    files: re.Pattern[str] | None = None
    files_collide: bool = False
    may_be_shared: bool = False
    sticky: str | None = None

    @property
    def has_sessions(self) -> bool:
        """Whether a client must stay on one server."""
        return bool(self.client_ids or self.has_cookie or self.files or self.sticky)

    @property
    def has_session_names(self) -> bool:
        """Whether a request's URL or body may show its session."""
        return bool(self.client_ids or self.files)

    def with_affinity(self, sticky: str | None) -> StateRules:
        """Add a service's `routing.sticky`. A profile whose sessions have only a cookie means `cookie` too."""
        if not sticky and self.has_cookie and not self.has_session_names:
            sticky = "cookie"
        return self._replace(sticky=sticky, has_cookie=self.has_cookie or sticky == "cookie") if sticky else self


@dataclass(frozen=True, slots=True, eq=False)
class Profile:
    """One kind of server.

    Attributes:
        batches: whether it batches predictions across requests, so that the gateway combines none.
        lists_models: whether it has `GET /v1/models`, because it is or extends the profile `openai`.
        has_allowlist: whether an application's key gets only the routes that are listed.
        poll_path: the page that `reader` parses; empty if there is none.
        aliases: returns the other names by which a client may select a listed model.
        own_routes: its routes without those of `openai`, which all such servers have.
    """

    name: str
    title: str
    is_llm: bool
    batches: bool
    stops_on_disconnect: bool
    keeps_connections: bool
    lists_models: bool
    has_allowlist: bool
    model_test: ModelTest | None
    pages: tuple[PageTest, ...]
    ready: PageTest | None
    poll_path: str
    reader: Reader
    aliases: Callable[[ModelCard], Collection[str]]
    accepts_any_model: bool
    swaps_models: bool
    listing: ModelListing | None
    cache: CacheRules
    state: StateRules
    own_routes: RouteTable
    combine_rules: tuple[CombineRule, ...]

    def __repr__(self) -> str:
        return f"<Profile {self.name}>"

    @property
    def is_generic(self) -> bool:
        """Whether it stands for the servers that no other profile recognises."""
        return self.name in (HTTP, OPENAI)

    @property
    def lists_only_natively(self) -> bool:
        """Whether its own list of models stands in for `GET /v1/models`."""
        return self.listing is not None and not self.lists_models

    def owns(self, card: ModelCard) -> bool:
        """Return whether an entry of `GET /v1/models` identifies this kind of server."""
        return self.model_test is not None and self.model_test.passes(card)
