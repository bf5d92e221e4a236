"""Finds out what kind of server listens at an address, from its metrics and its list of models."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException

from trimtab_gateway.pool.model_client import THREADS, TIMEOUT_SECONDS, ModelClient, ModelListError, NoModelList
from trimtab_gateway.standalone.scraped import cache_tokens, count_engines, is_asleep

MAX_METRICS_BYTES = 8 << 20
"""Bounds the memory that one faulty server's reply can take."""
OPENAI_COMPATIBLE = "OpenAI-compatible"
_METRIC_NAME = re.compile(r"^[a-zA-Z_:][\w:]*", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Identity:
    """What a server has said about itself.

    Attributes:
        llm_kind: the name of its preset, or `OPENAI_COMPATIBLE`; empty if it is not an LLM server.
        models: its base models, without adapters; None if they could not be read.
        error: why not.
        engines: its data-parallel ranks; None if its metrics could not be read, or do not say.
    """

    llm_kind: str = ""
    models: tuple[str, ...] | None = None
    cache_tokens: int | None = None
    is_asleep: bool = False
    error: str = ""
    engines: int | None = None

    def describe(self) -> str:
        """Return a few words for the log and the dashboard."""
        if not self.llm_kind:
            return "not identified yet" if self.models is None else "HTTP server"
        parts = [self.llm_kind]
        if self.models:
            more = f" and {len(self.models) - 1} more" if len(self.models) > 1 else ""
            parts.append(f"model {self.models[0]}{more}")
        if self.engines and self.engines > 1:
            parts.append(f"{self.engines} data-parallel ranks")
        parts.append(f"cache of {self.cache_tokens:,} tokens" if self.cache_tokens else "cache size not reported")
        if self.is_asleep:
            parts.append("asleep")
        return ", ".join(parts)


class Inspector:
    """Calls `GET /metrics` and `GET /v1/models`, without proxies.

    Args:
        llm_kinds: the metrics that identify each kind of LLM server.
    """

    def __init__(self, model_client: ModelClient, llm_kinds: Mapping[str, Collection[str]]) -> None:
        self._model_client = model_client
        self._llm_kinds = llm_kinds
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="metrics")

    async def inspect(self, address: str) -> Identity:
        """Return what the server at this IP:PORT is."""
        (kind, metrics), (models, error) = await asyncio.gather(self._scrape(address), self._list_models(address))
        llm_kind = kind or (OPENAI_COMPATIBLE if models else "")
        return Identity(llm_kind, models, cache_tokens(metrics), is_asleep(metrics), error, count_engines(metrics))

    async def _list_models(self, address: str) -> tuple[tuple[str, ...] | None, str]:
        """Return a server's base models, or None and the reason."""
        try:
            cards = await self._model_client.fetch(address)
        except NoModelList:
            return (), ""
        except ModelListError as error:
            return None, str(error)
        return tuple(sorted(name for name, card in cards.items() if not card.get("parent"))), ""

    async def _scrape(self, address: str) -> tuple[str, str]:
        """Return the kind of LLM server that the metrics reveal, and their text. Both are empty without metrics."""
        try:
            async with asyncio.timeout(2 * TIMEOUT_SECONDS):  # the socket's timeout does not cover a slow trickle
                return await asyncio.get_running_loop().run_in_executor(self._threads, self._read_metrics, address)
        except (OSError, HTTPException):
            return "", ""

    def _read_metrics(self, address: str) -> tuple[str, str]:
        """Make the call and match the metrics' names, in a worker thread."""
        status, text = _get(address, "/metrics")
        if status in (HTTPStatus.TEMPORARY_REDIRECT, HTTPStatus.PERMANENT_REDIRECT):  # an app mounted in FastAPI
            status, text = _get(address, "/metrics/")
        if status != HTTPStatus.OK:
            return "", ""
        names = set(_METRIC_NAME.findall(text))
        # Some servers export a part of their metrics only after the first request.
        matches = {kind: len(names.intersection(own)) / len(own) for kind, own in self._llm_kinds.items()}
        best = max(matches, key=matches.__getitem__, default="")
        return best if matches.get(best) else "", text


def _get(address: str, path: str) -> tuple[int, str]:
    """Return the status and the text of a response."""
    with closing(HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read(MAX_METRICS_BYTES).decode(errors="replace")
