"""What Envoy is told about a service that it balances without the picker."""

import re
from dataclasses import dataclass

from trimtab.integrations.target import SESSION_HEADER
from trimtab_gateway.pool.routes import ServiceRoutes
from trimtab_gateway.profiles.routes import RouteClass
from trimtab_gateway.request.headers import JOB_HEADER, MODELS_HEADER, PRIORITY_HEADER, Request

PICKER_HEADERS = (PRIORITY_HEADER, SESSION_HEADER, JOB_HEADER, MODELS_HEADER)
"""A request with one of these asks for something that only the picker can do."""
SMALL_BODY_LENGTH = r"\d{1,6}"
"""The Content-Length of a request that may skip an overloaded picker."""


@dataclass(frozen=True, slots=True)
class DirectService:
    """A service of which any server can answer a request.

    Attributes:
        names: those by which a header or a path selects it; empty if it gets every request.
        pool: the group of its servers in Envoy.
        paths: a regular expression for the paths that any of its servers may get; empty if all may.
        is_permanent: whether the user has left it to Envoy. If not, the picker is overloaded.
    """

    names: tuple[str, ...]
    pool: str
    paths: str
    is_permanent: bool

    def covers(self, request: Request) -> bool:
        """Return whether a request of this service with a small body would match a direct route."""
        headers = request.headers
        if any(name in headers for name in PICKER_HEADERS):
            return False
        is_small = re.fullmatch(SMALL_BODY_LENGTH, headers.get("content-length", ""))
        return bool(is_small and (not self.paths or re.fullmatch(self.paths, request.path)))


def find_direct_paths(routes: ServiceRoutes) -> str | None:
    """Return `DirectService.paths`: the inference without state, unless no route needs the picker. None if all do."""
    listed = routes.table.routes
    if not (routes.is_guarded or any(route.issues or route.fleet != "one" for route in listed)):
        return ""
    stateless = (route for route in listed if route.route_class is RouteClass.INFERENCE and not route.issues)
    patterns = (each for route in stateless for each in route.patterns if set(each.placeholders) <= {"model"})
    return "|".join(dict.fromkeys(pattern.regex for pattern in patterns)) or None
