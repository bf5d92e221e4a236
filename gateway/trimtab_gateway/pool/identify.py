"""Finds out what kind of server listens at an address, from its list of models and its pages.

A listed URL is inspected in full, because its identity decides its service. For any other server, the policy says
whether it is an LLM, so only its profile is searched for.

A tunnel answers every path with its own page while its server is stopped, and so does a plain server that has only
POST routes. Such a blank answer is therefore provisional, and replaces a known identity only with further evidence.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from math import inf

from trimtab._clock import Clock
from trimtab._outage_log import Outage
from trimtab_gateway.pool.apps import (
    GRPC_APP,
    MODEL_APP,
    OPENAPI_PATH,
    UNDESCRIBED_APP,
    App,
    is_html,
    parse_app,
    parse_models,
)
from trimtab_gateway.pool.client import TIMED_OUT, ClientError, NotHttp, request
from trimtab_gateway.pool.health_check import PATH as HEALTH_PATH
from trimtab_gateway.pool.health_check import REFUSED
from trimtab_gateway.pool.life_cycle import Startup
from trimtab_gateway.pool.model_client import HandlerFailed, KeyRefused, ModelClient, ModelListError, NoModelList
from trimtab_gateway.pool.models import ModelList
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.profiles.profile import METRICS_PATH, Profile

INSPECT_SECONDS = 15.0
"""Interval for reading an LLM server's metrics and models, as Prometheus would, and for a blank server's pages."""
RETRY_SECONDS = 4.0
"""The same for a server that has not answered. A longer one gives it traffic later, and fills its log less."""
FULL_RATE_SERVERS = 64
"""A larger fleet shares as many checks as this one gets. Failed requests and readings still reveal a server's fault."""
SIGNATURE_ATTEMPTS = 3
"""Unanswered attempts to recognise a server by its pages. Each one delays a refresh of the models by its timeout."""
COMMON_PATHS = (HEALTH_PATH, "/")
"""Pages that most programs have, and a tunnel without its server does not."""
_METRIC_NAME = re.compile(r"^[a-zA-Z_:][\w:]*", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Identity:
    """What a server has said about itself.

    Attributes:
        llm_kind: the name of its preset or profile; empty if it is not an LLM server.
        models: its base models, without adapters; None if they could not be read.
        error: why not.
        needs_key: whether the reason is an API key that the gateway lacks.
        engines: its data-parallel ranks; None if its metrics could not be read, or do not say.
        swaps_models: whether it loads its models on demand.
        path: the one page to read for as long as it lists these models; empty if the search has not ended.
        app: its application or protocol; None if that could not be read.
        profile: what it has been recognised as, unless that is an LLM engine or nothing.
    """

    llm_kind: str = ""
    models: tuple[str, ...] | None = None
    cache_tokens: int | None = None
    is_asleep: bool = False
    error: str = ""
    engines: int | None = None
    swaps_models: bool = False
    path: str = ""
    app: App | None = None
    profile: Profile | None = None
    needs_key: bool = False

    @property
    def listed_models(self) -> tuple[str, ...]:
        """The models that it is known to list, in OpenAI's API or at its application's own route."""
        return self.models or (tuple(sorted(self.app.models)) if self.app else ())

    @property
    def app_models_error(self) -> str:
        """Why its application's own list of models could not be read; empty if it could, or if there is none."""
        return self.app.models_error if self.app else ""

    @property
    def is_conclusive(self) -> bool:
        """Whether it says what the server is."""
        return self.models is not None or bool(self.llm_kind)

    @property
    def is_blank(self) -> bool:
        """Whether the server has answered, but with no page that says what it is."""
        is_described = self.app is not None and self.app.description != UNDESCRIBED_APP.description
        return self.models == () and not (self.llm_kind or self.profile or is_described)

    @property
    def has_server_error(self) -> bool:
        """Whether the server, or a tunnel in its place, has answered with a 5xx."""
        return self.error.startswith("status 5")

    @property
    def has_catch_all_page(self) -> bool:
        """Whether an error page would pass for a successful response."""
        return self.app is not None and self.app.has_catch_all_page

    def describe(self) -> str:
        """Return a few words for the log and the dashboard."""
        if self.app == GRPC_APP:
            return "gRPC server"
        if self.profile is not None and not self.llm_kind:
            return self.profile.title
        if not self.llm_kind:
            return "not identified yet" if self.models is None else "HTTP server"
        parts = [self.llm_kind]
        if self.models:
            more = f" and {len(self.models) - 1} more" if len(self.models) > 1 else ""
            parts.append(f"model {self.models[0]}{more}")
        if self.engines and self.engines > 1:
            parts.append(f"{self.engines} data-parallel ranks")
        parts.append(f"cache of {self.cache_tokens:,} tokens" if self.cache_tokens else "cache size not reported")
        return ", ".join(parts)


@dataclass(slots=True, eq=False)
class Inspection:
    """What is known about one listed URL. It moves with the server from one pool to another.

    Attributes:
        inspect: returns the identity of a server, given the last one since it came up.
        on_change: called when `summary` has changed.
        fleet_size: returns the number of listed servers.
        identity: the last one, which stays while the server is down so that its models remain known.
        has_replied: whether an attempt has ended with an answer or a refusal, and not with a timeout.
        is_identified: whether it has said what it is since it came up. Another model may have taken over its port.
        was_ready: whether it passed for healthy at the last inspection, so that waiting would reveal no more.
        has_stopped: whether it has refused a connection since it last said what it is. A tunnel keeps its port open.
        blank: its last answer, if that was blank.
        blank_since: when it gave the first of these answers in a row.
        came_up_at: the Unix time at which its last outage ended.
        downtime: keeps a flapping server from being logged each time that it is up.
    """

    inspect: Callable[[Upstream, Identity], Awaitable[Identity]]
    on_change: Callable[[], None]
    fleet_size: Callable[[], int]
    identity: Identity = field(default_factory=Identity)
    startup: Startup = field(default_factory=Startup)
    has_replied: bool = False
    is_identified: bool = False
    was_ready: bool = False
    is_down: bool = False
    has_stopped: bool = False
    blank: Identity | None = None
    blank_since: float = inf
    came_up_at: float | None = None
    downtime: Outage = field(default_factory=lambda: Outage(takes_turns=False))
    due_at: float = -inf

    @property
    def summary(self) -> object:
        """All that decides the server's service and its place there."""
        return self.identity, self.has_replied, self.is_identified, self.came_up_at

    @property
    def is_pending(self) -> bool:
        """Whether the server has yet to start, and then say what it is."""
        return not (self.identity.is_conclusive or self.was_ready)

    @property
    def is_provisional(self) -> bool:
        """Whether the server may yet turn out to be something else."""
        return not self.is_identified or (self.identity.is_blank and self.due_at < inf)

    @property
    def may_hide_models(self) -> bool:
        """Whether the server may have models that it has never listed."""
        identity = self.identity
        may_be_tunnel = identity.is_blank and self.is_provisional
        return identity.models is None or may_be_tunnel or bool(identity.app_models_error)

    @property
    def shows_error_page(self) -> bool:
        """Whether a known server's last answer was blank, and has been taken for an outage."""
        return self.blank is not None and not self.identity.is_blank

    @property
    def interval_factor(self) -> float:
        """How many times longer the intervals are, for a known server of a large fleet."""
        return max(self.fleet_size() / FULL_RATE_SERVERS, 1.0) if self.is_identified else 1.0

    async def ask(self, upstream: Upstream) -> Identity:
        """Return what the server says about itself now."""
        last_error = "" if self.is_down else self.identity.error
        last = self.identity if self.is_identified else Identity(error=last_error)
        return await self.inspect(upstream, last)

    async def has_evidence_of_program(self, upstream: Upstream, served_at: float) -> bool:
        """Return whether a program, and not a tunnel, has answered since the last answer was blank.

        Call this before `ask`. Otherwise a server that returns between the two would vouch for its tunnel's page.

        Args:
            served_at: when the latest inference request that succeeded was sent.
        """
        if self.blank is None:
            return False
        if served_at > self.blank_since and not self.blank.has_catch_all_page:
            return True
        return self.shows_error_page and await _has_common_page(upstream, self.blank)

    def record_outage(self, error: str) -> None:
        """Note that the server cannot be reached, so that it counts as new when it can again."""
        self.has_replied |= not error.startswith(TIMED_OUT)
        self.has_stopped |= error == REFUSED
        self.blank = None
        self.blank_since = inf
        self._record_down(due_at=-inf)

    def _record_down(self, due_at: float) -> None:
        self.is_down = True
        self.is_identified = self.was_ready = self.startup.is_checked = False
        self.due_at = due_at

    def record(self, identity: Identity, clock: Clock, *, is_program: bool = False) -> None:
        """Take in the server's answer, and schedule the next inspection.

        Args:
            is_program: the result of `has_evidence_of_program`, with which a blank answer is believed.
        """
        last = self.identity
        self.has_replied |= not identity.error.startswith(TIMED_OUT)
        is_known = last.is_conclusive and not (last.is_blank or self.has_stopped)
        is_doubtful = identity.is_blank and not is_program
        if identity.is_conclusive or not last.is_blank:  # a busy plain server may miss an inspection
            self.blank = identity if identity.is_blank else None
            self.blank_since = min(self.blank_since, clock.monotonic()) if identity.is_blank else inf
        if is_known and is_doubtful:
            self._record_down(due_at=clock.monotonic() + RETRY_SECONDS)
            return
        if self.is_down:
            self.is_down = False
            self.came_up_at = clock.time()  # which gives it a new record, with an empty cache
        if not identity.is_conclusive:
            self.due_at = clock.monotonic() + RETRY_SECONDS
            self.identity = replace(last, error=identity.error, needs_key=identity.needs_key)
            return
        if identity.models in (None, last.models):  # a busy server may answer only one of the two calls
            identity = replace(identity, models=last.models, cache_tokens=identity.cache_tokens or last.cache_tokens)
            if self.is_identified and last.swaps_models:
                identity = replace(identity, llm_kind=last.llm_kind, swaps_models=True)
            if self.is_identified and identity.engines is None:
                identity = replace(identity, engines=last.engines)
        self.identity = identity
        self.is_identified = True
        self.has_stopped = False
        may_change = (
            bool(identity.llm_kind or identity.app_models_error) or is_doubtful or (identity.is_blank and is_known)
        )
        seconds = INSPECT_SECONDS * self.interval_factor if self.has_replied else RETRY_SECONDS
        self.due_at = clock.monotonic() + seconds if may_change else inf


async def _has_common_page(upstream: Upstream, blank: Identity) -> bool:
    """Return whether a server has a page that differs from its answer to unknown paths."""
    for path in COMMON_PATHS:
        try:
            response = await request(upstream, "GET", path)
        except ClientError:
            return False
        if response.status == HTTPStatus.OK and not (blank.has_catch_all_page and is_html(response.body)):
            return True
    return False


@dataclass(slots=True)
class ProfileSearch:
    """The progress of the search for one server's profile."""

    attempts_left: int = SIGNATURE_ATTEMPTS
    error: str = ""


class Recogniser:
    """Reads a server's models, and then only pages that are safe for its profile.

    Args:
        llm_kinds: the metrics that identify each LLM preset.
    """

    def __init__(self, model_client: ModelClient, llm_kinds: Mapping[str, Collection[str]]) -> None:
        self._model_client = model_client
        self._llm_kinds = llm_kinds

    async def inspect(self, upstream: Upstream, last: Identity) -> Identity:
        """Return what a server is. `last` is the previous result, or only its error if it is not identified."""
        cards = None
        error = ""
        needs_key = False
        try:
            cards = await self._model_client.fetch(upstream)
        except NoModelList as failure:
            if isinstance(failure.__cause__, NotHttp):
                return Identity(models=(), app=GRPC_APP)
        except HandlerFailed as failure:
            error = str(failure)
            is_new_failure = error != last.error and not last.llm_kind  # each page may log a traceback in the app
            if is_new_failure and (identity := await self._identify_by_pages(upstream)):
                return identity
        except ModelListError as failure:
            error = str(failure)
            needs_key = isinstance(failure, KeyRefused)
        base_models = tuple(sorted(name for name, card in (cards or {}).items() if not card.get("parent")))
        known_path = last.path if base_models == last.models else ""
        profile, path, page = await self._recognise(upstream, cards, known_path)
        preset = await asyncio.to_thread(self._match_preset, page)
        is_llm = cards is not None or not profile.is_generic
        setup = profile.reader.parse_setup(page)
        app = MODEL_APP if preset or is_llm else None
        if not (app or error):
            app = await self._read_app(upstream)
            try:
                profile = (
                    await self._model_client.recognise(upstream, self._model_client.profiles.app_paths()) or profile
                )
            except ModelListError as failure:
                error = str(failure)
        return Identity(
            llm_kind=preset or (profile.title if is_llm else ""),
            models=None if error else base_models,
            cache_tokens=setup.cache_tokens,
            is_asleep=setup.is_asleep,
            error=error,
            engines=setup.engines,
            swaps_models=profile.swaps_models,
            path="" if error else path,
            app=app,
            profile=None if profile.is_generic or profile.is_llm else profile,
            needs_key=needs_key,
        )

    async def find_profile(
        self, upstream: Upstream, search: ProfileSearch, cards: ModelList | None, *, is_llm: bool
    ) -> Profile | None:
        """Return the profile whose signature a server's pages have, if any. `search` says whether they were read."""
        profiles = self._model_client.profiles
        paths = profiles.engine_paths(cards) if is_llm else profiles.app_paths()
        search.attempts_left -= 1
        try:
            profile = await self._model_client.recognise(upstream, paths)
        except ModelListError as failure:
            search.error = f"GET {' or '.join(paths)}: {failure}"
            return None
        search.error = ""
        search.attempts_left = 0
        return profile

    async def _identify_by_pages(self, upstream: Upstream) -> Identity | None:
        """Identify a server whose `GET /v1/models` fails, or return None if no profile matches its pages."""
        try:
            profile = await self._model_client.recognise(upstream, self._model_client.profiles.app_paths())
        except ModelListError as failure:
            return Identity(error=str(failure))
        if profile is None:
            return None
        return Identity(models=(), app=await self._read_app(upstream), profile=profile)

    async def _read_app(self, upstream: Upstream) -> App | None:
        """Return the application of a plain HTTP server, or None if it does not answer."""
        try:
            page = await self._model_client.read_page(upstream, OPENAPI_PATH)
        except ModelListError:
            return None
        app = await asyncio.to_thread(parse_app, page)
        if not app.models_path:
            return app
        try:
            page = await self._model_client.read_app_models(upstream, app.models_path)
        except ModelListError as failure:
            return replace(app, models_error=f"GET {app.models_path}: {failure}")
        return replace(app, models=await asyncio.to_thread(parse_models, page))

    async def _recognise(
        self, upstream: Upstream, cards: ModelList | None, known_path: str
    ) -> tuple[Profile, str, bytes]:
        """Return a server's profile, and the path and content of its profile's own page, or else of its metrics."""
        profiles = self._model_client.profiles
        profile = profiles.http if cards is None else cards.profile
        own_path = profile.poll_path or known_path or ("" if profile.is_generic else METRICS_PATH)
        pages = {}
        try:
            for path in [own_path] if own_path else profiles.engine_paths(cards):
                pages[path] = page = await self._model_client.read_page(upstream, path)
                if (profile.is_generic or profile.is_llm) and (signed := profiles.recognise_page(path, page)):
                    return signed, path, page
        except ModelListError:  # `Inspection` keeps what it knows, and asks again
            return profile, own_path, pages.get(METRICS_PATH, b"")
        path = own_path or METRICS_PATH
        return profile, path, pages[path]

    def _match_preset(self, page: bytes) -> str:
        """Return the LLM preset whose metrics a page has; empty if there is none."""
        names = set(_METRIC_NAME.findall(page.decode(errors="replace")))
        # Some servers export a part of their metrics only after the first request.
        matches = {kind: len(names.intersection(own)) / len(own) for kind, own in self._llm_kinds.items()}
        best = max(matches, key=matches.__getitem__, default="")
        return best if matches.get(best) else ""
