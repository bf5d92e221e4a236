"""Finds out what kind of server listens at an address, from its list of models and its metrics."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from trimtab_gateway.pool.client import NotHttp
from trimtab_gateway.pool.model_client import HandlerFailed, ModelClient, ModelListError, NoModelList
from trimtab_gateway.pool.models import ModelList
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.profiles.profile import METRICS_PATH, Profile
from trimtab_gateway.standalone.apps import GRPC_APP, MODEL_APP, OPENAPI_PATH, App, parse_app, parse_models

_METRIC_NAME = re.compile(r"^[a-zA-Z_:][\w:]*", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Identity:
    """What a server has said about itself.

    Attributes:
        llm_kind: the name of its preset or profile; empty if it is not an LLM server.
        models: its base models, without adapters; None if they could not be read.
        error: why not.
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


class Inspector:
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
        )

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
            page = await self._model_client.read_page(upstream, app.models_path)
        except ModelListError:
            return app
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
        except ModelListError:  # the monitor keeps what it knows, and asks again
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
