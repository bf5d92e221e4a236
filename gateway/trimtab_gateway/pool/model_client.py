"""Asks a model server for its list of models and its profile, and to load an adapter."""

import asyncio
import json
import re
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from hashlib import sha256
from http import HTTPStatus
from weakref import WeakValueDictionary

from trimtab_gateway.engines.readers.parsing import read_entries, read_object
from trimtab_gateway.pool.client import ClientError, Connection, NotHttp, Page, bearer, request
from trimtab_gateway.pool.models import MAX_MODELS, ModelList, parse_cards
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.profiles.catalog import shipped_profiles
from trimtab_gateway.profiles.profile import ModelCard, ModelListing, Profile

TIMEOUT_SECONDS = 2.0
"""Time for a server to answer. Requests for an unknown model, and the end of a cold start, wait this long at most."""
LOAD_SECONDS = 30.0
"""Time for a server to load an adapter, which may include a download. Requests for it wait this long at most."""
MAX_KEYED_SERVERS = 100_000
"""Servers whose API key is remembered. Pods come and go, so the oldest are forgotten."""
KEY_REFUSALS = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
MAX_RESPONSE_BYTES = 8 << 20
"""Bounds the memory that one faulty server's reply can take."""
_CHANGING_FIELDS = re.compile(rb'"(?:created": ?[0-9]+|id": ?"modelperm-[0-9a-f]+")')
"""What vLLM and SGLang generate for each reply."""
_LIST_START = re.compile(r'"data"\s*:\s*\[\s*')
_COMMA = re.compile(r"\s*,\s*")


class NoModelList(Exception):
    """The server does not implement `GET /v1/models`."""


class ModelListError(Exception):
    """The list could not be read this time. The message says why."""


class HandlerFailed(ModelListError):
    """The server has answered 500, as an app does that passes every path to its model."""


class KeyRefused(ModelListError):
    """The server needs an API key that the gateway does not have."""


class ModelClient:
    """Reads what servers say about their models.

    Attributes:
        api_keys: tried in turn on each server that has no key of its own, and refuses to list its models without one.
        profiles: those by which servers are recognised.
    """

    def __init__(self, api_keys: Sequence[str] = ()) -> None:
        self.api_keys = api_keys
        self.profiles = shipped_profiles()
        self._accepted_keys: dict[str, str] = {}  # by address; empty if the server has refused all keys
        self._parser = ThreadPoolExecutor(1, thread_name_prefix="models")  # a list may have megabytes
        self._parsed: WeakValueDictionary[bytes, ModelList] = WeakValueDictionary()  # by the digest of the reply

    def key_of(self, upstream: Upstream) -> str:
        """Return the one of `api_keys` with which a server last listed its models; empty if it needed none."""
        return self._accepted_keys.get(upstream.address, "")

    def needs_key(self, upstream: Upstream) -> bool:
        """Return whether a server last asked for an API key that the proxy does not add to requests."""
        return upstream.address in self._accepted_keys

    async def fetch(self, upstream: Upstream) -> ModelList:
        """Return a server's models.

        Raises:
            NoModelList: the server has no such list.
            ModelListError: it did not answer, or answered with an error.
        """
        try:
            with _translated_errors():
                key, body = await self._read_list(upstream, "/v1/models")
        except (KeyRefused, NoModelList) as error:
            self._record_key(upstream, "" if isinstance(error, KeyRefused) else None)
            raise
        self._record_key(upstream, key or None)
        return await asyncio.get_running_loop().run_in_executor(self._parser, self._parse, body)

    def _record_key(self, upstream: Upstream, key: str | None) -> None:
        """Note the key that a server needs: None for none, and empty text for one that the gateway lacks."""
        self._accepted_keys.pop(upstream.address, None)
        if key is not None:
            self._accepted_keys[upstream.address] = key
        if len(self._accepted_keys) > MAX_KEYED_SERVERS:
            del self._accepted_keys[next(iter(self._accepted_keys))]

    async def read_app_models(self, upstream: Upstream, path: str) -> bytes:
        """Return an app's own list of models; empty if it has none. Raise `ModelListError` if that is not known."""
        with suppress(NoModelList, HandlerFailed), _translated_errors():
            _, body = await self._read_list(upstream, path)
            return body
        return b""

    async def read_page(self, upstream: Upstream, path: str) -> bytes:
        """Return a server's page; empty if it has none. Raise `ModelListError` if it does not answer."""
        status, body = await self._get(upstream, path)
        return body if status == HTTPStatus.OK else b""

    async def _get(self, upstream: Upstream, path: str) -> tuple[int, bytes]:
        """Return a page's status and content. A server that does not speak HTTP/1 has no pages."""
        with suppress(NoModelList), _translated_errors(), closing(Page(upstream, path, TIMEOUT_SECONDS)) as page:
            response = await page.get(self.key_of(upstream))
            return response.status, response.body
        return HTTPStatus.NOT_FOUND, b""

    async def recognise(self, upstream: Upstream, paths: Iterable[str]) -> Profile | None:
        """Return the profile that one of these pages identifies. Raise `ModelListError` if there is no answer."""
        for path in paths:
            status, body = await self._get(upstream, path)
            if status not in (HTTPStatus.OK, HTTPStatus.SERVICE_UNAVAILABLE):  # the latter while it is starting
                continue
            if profile := self.profiles.recognise_page(path, body, is_error=status != HTTPStatus.OK):
                return profile
        return None

    async def read_listing(self, upstream: Upstream, listing: ModelListing) -> dict[str, ModelCard]:
        """Return the entries of a server's own list of models.

        Raises:
            NoModelList: it lacks the route, which is an optional extension of the KServe protocol.
            ModelListError: it gives no list for another reason.
        """
        body = b"" if listing.method == "GET" else b"{}"
        headers = {"Content-Type": "application/json", **bearer(self.key_of(upstream))}
        route = f"{listing.method} {listing.path}"
        try:
            response = await request(
                upstream, listing.method, listing.path, body=body, headers=headers, timeout_seconds=TIMEOUT_SECONDS
            )
        except ClientError as error:
            raise ModelListError(f"{route}: {error}") from error
        if response.status in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED, HTTPStatus.NOT_IMPLEMENTED):
            raise NoModelList
        entries = read_entries(response.body, listing.field, "name") if response.status == HTTPStatus.OK else None
        if entries is None:
            raise ModelListError(f"{route} returned no list (status {response.status})")
        return entries

    async def request_adapter(self, upstream: Upstream, model: str) -> bool:
        """Name a model in a request that runs no inference, and return whether the server has accepted it.

        Raises:
            NoModelList: the server does not speak HTTP/1.
            ModelListError: it did not answer, or failed to load the model.
        """
        body = json.dumps({"model": model, "prompt": "a"}).encode()
        headers = {"Content-Type": "application/json", **bearer(self.key_of(upstream))}
        with _translated_errors():
            response = await request(
                upstream, "POST", "/tokenize", body=body, headers=headers, timeout_seconds=LOAD_SECONDS
            )
        if response.status not in (HTTPStatus.OK, HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
            raise ModelListError(f"status {response.status}")
        return response.status == HTTPStatus.OK

    async def _read_list(self, upstream: Upstream, path: str) -> tuple[str, bytes]:
        """Return the key that a server accepts, and its reply."""
        keys = [""] if upstream.api_key else [self.key_of(upstream), "", *self.api_keys]
        for key in dict.fromkeys(keys):
            with closing(Connection(upstream, TIMEOUT_SECONDS, MAX_RESPONSE_BYTES)) as connection:
                response = await connection.request("GET", path, headers=bearer(key))
            status = response.status
            if status == HTTPStatus.OK:
                return key, response.body
            if status == HTTPStatus.INTERNAL_SERVER_ERROR:
                raise HandlerFailed(f"status {status}")
            is_server_error = status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED
            if is_server_error or status == HTTPStatus.TOO_MANY_REQUESTS:
                raise ModelListError(f"status {status}")
            if key and status not in KEY_REFUSALS:
                break
        if status not in KEY_REFUSALS:
            raise NoModelList
        if upstream.api_key:
            raise KeyRefused(f"status {status}; the server refuses its key, so check --server-keys-file")
        raise KeyRefused(
            f"status {status}; pass the servers' API keys with --models-key-file, one on each line, "
            "or with --server-keys-file if the gateway has its own --api-keys-file"
        )

    def _parse(self, body: bytes) -> ModelList:
        """Return the models in a reply. Equal lists are parsed once, and share their memory."""
        digest = sha256(_CHANGING_FIELDS.sub(b"", body)).digest()
        cards = self._parsed.get(digest)
        if cards is None:
            cards = self._parsed[digest] = parse_cards(_entries_of(body), self.profiles)
        return cards


@contextmanager
def _translated_errors() -> Iterator[None]:
    """Raise this module's errors in place of the client's."""
    try:
        yield
    except NotHttp as error:
        raise NoModelList from error
    except ClientError as error:
        raise ModelListError(str(error)) from error


def _leading_entries(text: str) -> list[object]:
    """Return the complete entries of a reply that was cut off."""
    entries: list[object] = []
    decoder = json.JSONDecoder()
    separator = _LIST_START.search(text)
    with suppress(ValueError, RecursionError):
        while separator and len(entries) < MAX_MODELS:
            entry, end = decoder.raw_decode(text, separator.end())
            entries.append(entry)
            separator = _COMMA.match(text, end)
    return entries


def _entries_of(body: bytes) -> object:
    """Return the entries of a reply. Raise `NoModelList` if it is not a list of models."""
    if len(body) >= MAX_RESPONSE_BYTES and (entries := _leading_entries(body.decode(errors="replace"))):
        return entries
    document = read_object(body)
    if document.get("object") == "list" and document.get("data") is None:  # Go encodes an empty list as null
        return []
    if not isinstance(document.get("data"), list):
        raise NoModelList
    return document["data"]
