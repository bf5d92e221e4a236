"""Reach the given servers directly, and check them before any load."""

import asyncio
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import Any

import aiohttp

from trimtab._project import DOCS
from trimtab_common.errors import ConfigError, TrimtabError
from trimtab_gateway.commands.compare.player import CHAT_PATH, Request, send_request
from trimtab_gateway.commands.compare.responses import Result, look_up, parse_json
from trimtab_gateway.pool.client import server_key_header
from trimtab_gateway.pool.model_client import KEY_REFUSALS
from trimtab_gateway.pool.upstream import Upstreams, join_address, parse_url

KEY_VARIABLE = "OPENAI_API_KEY"
DEFAULT_CONTEXT_TOKENS = 4096
"""That of Ollama, which lists none."""
PAGE_TIMEOUT_SECONDS = 10


class Server:
    """One server, with the key, TLS name and base path that `serve` would use."""

    def __init__(self, url: str, upstreams: Upstreams, session: aiohttp.ClientSession) -> None:
        parts = parse_url(url)
        if parts is None:
            raise ConfigError(f"server {url}: invalid URL")
        try:
            upstream = upstreams.build(parts, [parts.host], policy="", server_name="")
        except ValueError as error:
            raise ConfigError(f"server {url}: {error}") from error
        self.url = f"{parts.scheme}://{join_address(parts.host, parts.port)}{parts.base_path}"
        self.models: dict[str, Any] = {}
        self.loaded_models: dict[str, Any] = {}
        self._session = session
        self._first_status: int = HTTPStatus.OK
        self._was_unreachable = False
        self._has_key = bool(upstream.api_key)
        self._server_name = upstream.server_name or None
        self._headers = server_key_header(upstream.api_key)
        if upstream.rewrites_host:
            self._headers["Host"] = upstream.authority

    async def send(self, request: Request) -> Result:
        """Send one request."""
        result = await send_request(
            self._session, self.url, request, headers=self._headers, server_name=self._server_name
        )
        self._was_unreachable |= result.is_unreachable
        return result

    async def check_running(self) -> None:
        """Raise `TrimtabError` if it has stopped. Unlike nginx, the direct side would keep sending to it."""
        if self._was_unreachable or not await self._is_responding():
            raise TrimtabError(
                f"{self.url} stopped responding, so the results cover only the earlier rounds; check its log"
            )

    async def read_models(self, *, are_required: bool) -> None:
        """Read any lists of models. Raise `TrimtabError` if the server is unreachable, or lacks a required list."""
        status, self.models = await self._read_list("/v1/models", "data", "id")
        self._first_status = status
        if status == HTTPStatus.UNAUTHORIZED or (are_required and status in KEY_REFUSALS):
            raise self._explain_refusal()
        if are_required and not self.models:
            raise TrimtabError(
                f"{self.url} lists no models at /v1/models (status {status}); name one with --model, "
                f"or pass your own requests with --requests FILE; see {DOCS}/measure.md"
            )
        if are_required and len(self.models) > 1:
            _, self.loaded_models = await self._read_list("/api/ps", "models", "name")  # Ollama's

    async def try_requests(self, trials: Mapping[str, Request]) -> None:
        """Raise `TrimtabError` unless each of these requests succeeds."""
        for description, request in trials.items():
            failure = (await self.send(request)).failure
            if failure in (f"status {status}" for status in KEY_REFUSALS):
                raise self._explain_refusal()
            if failure == f"status {HTTPStatus.BAD_REQUEST}" and request.path == CHAT_PATH:
                failure += ", which may mean a base model without a chat template"
            if failure:
                raise TrimtabError(
                    f"{self.url} failed {description} ({failure}); every server must be able to answer every request, "
                    "so check its log, or choose others with --model or --requests"
                )

    def has_loaded(self, model: str) -> bool:
        """Return whether Ollama, or llama.cpp's router, has reported a model as loaded."""
        return model in self.loaded_models or look_up(self.models, model, "status", "value") == "loaded"

    def find_context_tokens(self, model: str) -> int:
        """Return a model's context length."""
        card = self._find_card(model)
        tokens = look_up(card, "max_model_len") or look_up(card, "meta", "n_ctx")
        return tokens if isinstance(tokens, int) and tokens > 0 else DEFAULT_CONTEXT_TOKENS

    def shares_context(self, model: str) -> bool:
        """Return whether concurrent requests may share the context. `max_model_len` is a limit for each request."""
        return not look_up(self._find_card(model), "max_model_len")

    def _find_card(self, model: str) -> Any:
        """Return the entry of a model, or of an adapter's base. llama.cpp serves its only model under any name."""
        card = self.models.get(model) or next(iter(self.models.values()), None)
        return look_up(self.models, look_up(card, "parent")) or card

    async def _is_responding(self) -> bool:
        """Return whether it responds without a new 5xx status, which a proxy gives for a dead server."""
        try:
            status, _ = await self._read_list("/v1/models", "data", "id")
        except TrimtabError:
            return False
        return status < HTTPStatus.INTERNAL_SERVER_ERROR or status == self._first_status

    async def _read_list(self, path: str, field: str, key: str) -> tuple[int, dict[str, Any]]:
        """Return a page's status, and the entries of its list by their names."""
        try:
            async with (
                asyncio.timeout(PAGE_TIMEOUT_SECONDS),
                self._session.get(
                    self.url + path, headers=self._headers, server_hostname=self._server_name, allow_redirects=False
                ) as response,
            ):
                entries = look_up(parse_json(await response.read()), field)
        except aiohttp.ClientSSLError as error:
            raise TrimtabError(f"{self.url}: TLS failed; check https://, --server-ca-file and --server-name") from error
        except (aiohttp.ClientError, OSError) as error:
            raise TrimtabError(f"{self.url} is unreachable; check the URL, and that the server is running") from error
        entries = entries if isinstance(entries, list) else []
        return response.status, {entry[key]: entry for entry in entries if isinstance(look_up(entry, key), str)}

    def _explain_refusal(self) -> TrimtabError:
        problem = "refuses its API key" if self._has_key else "needs an API key"
        return TrimtabError(f"{self.url} {problem}; set {KEY_VARIABLE}, or list it in --server-keys-file")


def choose_model(servers: Sequence[Server]) -> str:
    """Return a model that all servers list. Prefer one that can chat, and then a loaded one, which evicts nothing."""
    common = [model for model in servers[0].models if all(model in server.models for server in servers)]
    if not common:
        raise TrimtabError("the servers list no model in common; name one that all of them serve with --model")
    return max(
        common, key=lambda model: ("embed" not in model.lower(), sum(each.has_loaded(model) for each in servers))
    )
