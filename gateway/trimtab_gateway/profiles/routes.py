"""The classes of routes, and the table that finds a request's route. This module is pure."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from typing import NamedTuple

from trimtab_gateway.profiles.outcome import OutcomeRules
from trimtab_gateway.profiles.patterns import RoutePattern, normalize

CACHED_PATHS = 256
"""The paths whose route a table remembers. Most services have only a few without an id."""
MAX_CACHED_CHARACTERS = 200
"""A longer path is not remembered, which bounds the memory."""


class RouteClass(StrEnum):
    """What a request does to a server."""

    INFERENCE = "inference"
    """It runs the model, so it takes a slot, counts as demand, and measures the server's speed."""
    CHEAP = "cheap"
    """It polls, uploads, listens or describes."""
    LISTING = "listing"
    """It shows the work of all callers."""
    COMMAND = "command"
    """It changes the server, or the work of other callers."""


class PromptApi(NamedTuple):
    """An LLM's inference route outside the OpenAI API.

    Attributes:
        fields: the fields of the JSON body that make up the prompt, in the order in which the model reads them.
        output_limit: the keys that lead to the limit of output tokens.
        streams_by_default: whether a request without `stream` is streamed.
        ignores_rank: whether the server chooses the data-parallel rank itself, whatever the header says.
    """

    fields: tuple[str, ...]
    output_limit: tuple[str, ...]
    streams_by_default: bool = False
    ignores_rank: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class Route:
    """Routes that the gateway treats alike. `schema.RouteGroup` describes the fields.

    Attributes:
        is_listed: whether the server is known to have them. Otherwise they are only a convention of servers.
        forbids_repeats: whether the profile says `repeatable: false`, and does not merely omit it.
    """

    route_class: RouteClass
    patterns: tuple[RoutePattern, ...] = ()
    is_listed: bool = True
    on_any_server: bool = False
    uses_model: bool = True
    model_field: str = ""
    fleet: str = "one"
    clears_prefix_cache: bool = False
    prompt: PromptApi | None = None
    issues: tuple[str, ...] = ()
    issues_files: bool = False
    starts_task: bool = False
    awaits_task: bool = False
    starts_session: bool = True
    by_address: bool = False
    is_repeatable: bool = False
    forbids_repeats: bool = False
    refuses_before_work: bool = False
    is_full_duplex: bool = False
    state_field: str = ""
    outcome: OutcomeRules | None = None

    @property
    def has_task_status(self) -> bool:
        """Whether they start a task that a job can follow to its end."""
        return self.outcome is not None and bool(self.outcome.path)

    @property
    def may_combine(self) -> bool:
        """Whether their requests are plain predictions, which may run again after a combined call."""
        leaves_state = self.issues or self.issues_files or self.starts_task
        return self.route_class is RouteClass.INFERENCE and not (self.forbids_repeats or leaves_state or self.outcome)

    @property
    def needs_admin(self) -> bool:
        """Whether an application's key may not call them."""
        return self.route_class in (RouteClass.LISTING, RouteClass.COMMAND)


UNKNOWN_ROUTE = Route(RouteClass.INFERENCE, is_listed=False)
JOB_POLL_ROUTE = Route(RouteClass.CHEAP, starts_session=False)
"""The route of the gateway's own polls for a job's task, whatever a profile says about their paths."""


class RouteMatch(NamedTuple):
    """A request's route, and the values of the placeholders in its path."""

    route: Route
    values: Mapping[str, str]


@lru_cache(CACHED_PATHS)
def find_model_fields(routes: tuple[Route, ...], path: str) -> tuple[str, ...]:
    """Return the keys that may name a POST's model. Only the path counts, since its service may not be known yet."""
    path = normalize(path)
    paths = [path]
    if path.startswith("/services/"):  # a job's path still has NAME or NAMESPACE/NAME
        paths += ["/" + path.split("/", segments)[-1] for segments in (3, 4)]
    matching = (
        route
        for route in routes
        if any(pattern.match("POST", each) is not None for pattern in route.patterns for each in paths)
    )
    return tuple(dict.fromkeys((*(route.model_field for route in matching), "model")))


class RouteTable:
    """Routes in the order in which they apply."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self.routes = tuple(dict.fromkeys(routes))
        self._find_cached = lru_cache(CACHED_PATHS)(self._search)

    def find(self, method: str, path: str) -> RouteMatch:
        """Return the first route that a request matches, or else `UNKNOWN_ROUTE`."""
        return self._find_cached(method, path) if len(path) <= MAX_CACHED_CHARACTERS else self._search(method, path)

    def _search(self, method: str, path: str) -> RouteMatch:
        path = normalize(path)
        for route in self.routes:
            for pattern in route.patterns:
                if (values := pattern.match(method, path)) is not None:
                    return RouteMatch(route, values)
        return RouteMatch(UNKNOWN_ROUTE, {})
