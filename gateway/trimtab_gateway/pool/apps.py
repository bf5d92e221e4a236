"""Tells whether the servers of one service run the same application. This module is pure."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace

from trimtab_common.decoding import decode_text
from trimtab_gateway.engines.readers.parsing import read_entries, read_object

OPENAPI_PATH = "/openapi.json"
MAX_QUOTED_CHARACTERS = 80
_MODELS_ROUTE = re.compile(r"(/[\w.-]+)*/models", re.ASCII)


@dataclass(frozen=True, slots=True)
class App:
    """What replicas have in common. That excludes the version, which differs during an upgrade.

    Attributes:
        models: those that it lists at `models_path`; empty if they are unknown.
        models_error: why that list could not be read, if a later attempt may succeed.
        has_catch_all_page: whether it answers 200 with HTML where it has no route, as some tunnels do.
    """

    description: str
    routes: frozenset[str] = frozenset()
    models: frozenset[str] = frozenset()
    models_error: str = ""
    has_catch_all_page: bool = False

    @property
    def models_path(self) -> str:
        """The route that may list its models, such as Infinity's `/models`; empty if it has none."""
        return min(filter(_MODELS_ROUTE.fullmatch, sorted(self.routes)), key=len, default="")


GRPC_APP = App("a gRPC server")
MODEL_APP = App("an HTTP server with a model API")
UNDESCRIBED_APP = App(f"an HTTP server without {OPENAPI_PATH}")


def parse_app(page: bytes) -> App:
    """Return the application that an OpenAPI document describes."""
    match read_object(page):
        case {"info": {"title": str(title)}, "paths": dict(paths)}:
            return App(f"the HTTP app {title[:MAX_QUOTED_CHARACTERS]!r}", frozenset(paths))
    return replace(UNDESCRIBED_APP, has_catch_all_page=is_html(page))


def is_html(page: bytes) -> bool:
    """Return whether a page is markup. Its content type would not tell, since Flask calls any text HTML."""
    return decode_text(page, "replace").lstrip().startswith("<")


def parse_models(page: bytes) -> frozenset[str]:
    """Return the names in a list of models in OpenAI's format."""
    return frozenset(read_entries(page, "data", "id") or ())


def describe_mixture(apps: Mapping[str, App]) -> str:
    """Return a warning if the applications at these endpoints differ, and otherwise empty text."""
    difference = _compare_apis(apps) or _compare_models(apps)
    if not difference:
        return _describe_unread_models(apps)
    return (
        f"requests are spread over different {difference}; "
        "to keep them apart, name a service for each, as in `trimtab serve a=URL,URL b=URL`"
    )


def _compare_apis(apps: Mapping[str, App]) -> str:
    """Describe a difference in protocol, title or routes, if there is one."""
    examples = {App(app.description, app.routes): endpoint for endpoint, app in apps.items()}
    if len(examples) <= 1:
        return ""
    first, second, *_ = examples
    difference = f"{examples[first]} is {first.description}, and {examples[second]} is {second.description}"
    if first.description == second.description:
        route = min(first.routes ^ second.routes)[:MAX_QUOTED_CHARACTERS]
        difference = f"only one of {examples[first]} and {examples[second]} has the route {route!r}"
    what = "protocols" if GRPC_APP in (first, second) else "apps"
    return f"{what}: {difference}"


def _compare_models(apps: Mapping[str, App]) -> str:
    """Describe a difference between the known lists of models, if there is one."""
    examples = {app.models: endpoint for endpoint, app in apps.items() if app.models}
    if len(examples) <= 1:
        return ""
    first, second, *_ = examples
    model = min(first ^ second)[:MAX_QUOTED_CHARACTERS]
    return f"models: only one of {examples[first]} and {examples[second]} has the model {model!r}"


def _describe_unread_models(apps: Mapping[str, App]) -> str:
    """Return a warning if a server's models cannot be compared with those of its peers."""
    for endpoint, app in apps.items():
        if app.models_error and len(apps) > 1:
            return f"cannot tell whether {endpoint} has the same models as its peers: {app.models_error}"
    return ""
