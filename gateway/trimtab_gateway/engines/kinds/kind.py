"""The description of a kind of server. The defaults assume nothing beyond the OpenAI API."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from trimtab_gateway.engines.reading import Reading

METRICS_PATH = "/metrics"

ModelCard = Mapping[str, Any]
"""One entry of `GET /v1/models`."""


class Setup(NamedTuple):
    """What rarely changes about a server. On Kubernetes, the presets define the same values in PromQL.

    Attributes:
        cache_tokens: the size of its prefix cache over all engines; None if it is unknown.
        engines: its data-parallel ranks, which is 1 if it has none; None if that is unknown.
        is_asleep: whether it has been put to sleep, so that a request would not wake it.
    """

    cache_tokens: int | None = None
    engines: int | None = None
    is_asleep: bool = False


class PromptApi(NamedTuple):
    """An inference route outside the OpenAI API.

    Attributes:
        fields: the fields of the JSON body that make up the prompt, in the order in which the model reads them.
        output_limit: the keys that lead to the limit of output tokens.
        streams_by_default: whether a request without `stream` is streamed.
    """

    fields: tuple[str, ...]
    output_limit: tuple[str, ...]
    streams_by_default: bool = False


@dataclass(frozen=True, slots=True, eq=False)
class Kind:
    """What the gateway knows about one model server program. All its functions are pure.

    Attributes:
        name: for the log and the dashboard.
        owns: whether an entry of `GET /v1/models` identifies this kind.
        signature: what identifies it in the response to `poll_path`, if the entries do not.
        may_own: whether a server's entries could be of this kind. Other servers are not checked for the signature.
        poll_path: a page that reports the load, and does not wake a sleeping server; empty if there is none.
        parse: reads that page. It never raises, and leaves out what is missing or invalid.
        parse_setup: reads the rest of that page, likewise.
        reports_queue: whether that page shows when it is full, by its queue or its slots.
        reports_itl: whether that page has its inter-token latency.
        aliases: the other names by which a client may select a listed model.
        accepts_any_model: whether it answers a request with any model name, or none.
        swaps_models: whether it lists a library of models, and loads them on demand.
        prompt_apis: its own inference routes, by path.
        other_routes: matches the paths of its other routes that not every kind has, without a trailing slash.
        listing_path: its own list of models, as `{"models": [{"name": ...}]}`, which the gateway merges.
    """

    name: str
    owns: Callable[[ModelCard], bool] = lambda _: False
    signature: re.Pattern[bytes] | None = None
    may_own: Callable[[Collection[ModelCard]], bool] = lambda _: True
    poll_path: str = ""
    parse: Callable[[bytes], Reading] = lambda _: Reading()
    parse_setup: Callable[[bytes], Setup] = lambda _: Setup()
    reports_queue: bool = False
    reports_itl: bool = False
    aliases: Callable[[ModelCard], Collection[str]] = lambda _: ()
    accepts_any_model: bool = False
    swaps_models: bool = False
    prompt_apis: Mapping[str, PromptApi] = field(default_factory=dict)
    other_routes: re.Pattern[str] | None = None
    listing_path: str = ""

    def has_route(self, path: str) -> bool:
        """Return whether a path belongs to this kind's own API."""
        return path in self.prompt_apis or bool(self.other_routes and self.other_routes.fullmatch(path))
