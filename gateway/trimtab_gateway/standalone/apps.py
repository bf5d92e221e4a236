"""Tells whether the servers of one service run the same application. This module is pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from trimtab_gateway.engines.readers.parsing import read_object

OPENAPI_PATH = "/openapi.json"
MAX_QUOTED_CHARACTERS = 80


@dataclass(frozen=True, slots=True)
class App:
    """What replicas have in common. That excludes the version, which differs during an upgrade."""

    description: str
    routes: frozenset[str] = frozenset()


GRPC_APP = App("a gRPC server")
MODEL_APP = App("an HTTP server with a model API")
UNDESCRIBED_APP = App(f"an HTTP server without {OPENAPI_PATH}")


def parse_app(page: bytes) -> App:
    """Return the application that an OpenAPI document describes."""
    match read_object(page):
        case {"info": {"title": str(title)}, "paths": dict(paths)}:
            return App(f"the HTTP app {title[:MAX_QUOTED_CHARACTERS]!r}", frozenset(paths))
    return UNDESCRIBED_APP


def describe_mixture(apps: Mapping[str, App]) -> str:
    """Return a warning if the applications at these endpoints differ, and otherwise empty text."""
    examples = {app: endpoint for endpoint, app in apps.items()}
    if len(examples) <= 1:
        return ""
    first, second, *_ = examples
    difference = f"{examples[first]} is {first.description}, and {examples[second]} is {second.description}"
    if first.description == second.description:
        route = min(first.routes ^ second.routes)[:MAX_QUOTED_CHARACTERS]
        difference = f"only one of {examples[first]} and {examples[second]} has the route {route!r}"
    what = "protocols" if GRPC_APP in (first, second) else "apps"
    return (
        f"requests are spread over different {what}: {difference}; "
        "to keep them apart, name a service for each, as in `trimtab serve a=URL,URL b=URL`"
    )
