"""Asks a model server for its list of models and its kind, and to load an adapter."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from hashlib import sha256
from http import HTTPStatus
from http.client import BadStatusLine, HTTPConnection, HTTPException, RemoteDisconnected
from typing import TypeVar
from weakref import WeakValueDictionary

from trimtab_gateway.engines.kinds import GENERIC, Kind, recognise_page
from trimtab_gateway.engines.kinds.parsing import read_object
from trimtab_gateway.pool.models import MAX_MODELS, ModelList, parse_cards

TIMEOUT_SECONDS = 2.0
"""Time for a server to answer. Requests for an unknown model, and the end of a cold start, wait this long at most."""
LOAD_SECONDS = 30.0
"""Time for a server to load an adapter, which may include a download. Requests for it wait this long at most."""
MAX_KEYED_SERVERS = 100_000
"""Servers whose API key is remembered. Pods come and go, so the oldest are forgotten."""
KEY_REFUSALS = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
MAX_RESPONSE_BYTES = 8 << 20
"""Bounds the memory that one faulty server's reply can take."""
THREADS = 16
"""Servers that are asked at once, over all services."""
_CHANGING_FIELDS = re.compile(rb'"(?:created": ?[0-9]+|id": ?"modelperm-[0-9a-f]+")')
"""What vLLM and SGLang generate for each reply."""
_LIST_START = re.compile(r'"data"\s*:\s*\[\s*')
_COMMA = re.compile(r"\s*,\s*")

T = TypeVar("T")


class NoModelList(Exception):
    """The server does not implement `GET /v1/models`."""


class ModelListError(Exception):
    """The list could not be read this time. The message says why."""


class KeyRefused(ModelListError):
    """The server needs an API key that the gateway does not have."""


class ModelClient:
    """Calls model servers, without proxies or redirects.

    Args:
        api_keys: tried in turn as bearer tokens, on each server that refuses to list its models without one.
    """

    def __init__(self, api_keys: Sequence[str] = ()) -> None:
        self._api_keys = api_keys
        self._accepted_keys: dict[str, str] = {}  # by address
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="models")
        self._load_threads = ThreadPoolExecutor(THREADS, thread_name_prefix="adapters")  # slow calls
        self._page_threads = ThreadPoolExecutor(THREADS, thread_name_prefix="pages")  # must not delay the lists
        self._parsed: WeakValueDictionary[bytes, ModelList] = WeakValueDictionary()  # by the digest of the reply

    def key_of(self, address: str) -> str:
        """Return the API key with which a server last listed its models; empty if it needed none."""
        return self._accepted_keys.get(address, "")

    async def fetch(self, address: str) -> ModelList:
        """Return the models of the server at this IP:PORT.

        Raises:
            NoModelList: the server has no such list.
            ModelListError: it did not answer, or answered with an error.
        """
        key, cards = await _call_in(self._threads, partial(self._fetch, address), TIMEOUT_SECONDS)
        self._accepted_keys.pop(address, None)
        if key:
            self._accepted_keys[address] = key
        if len(self._accepted_keys) > MAX_KEYED_SERVERS:
            del self._accepted_keys[next(iter(self._accepted_keys))]
        return cards

    async def read_page(self, address: str, path: str) -> bytes:
        """Return a server's page; empty if it has none. Raise `ModelListError` if it does not answer."""
        with suppress(NoModelList):
            call = partial(_read_page, address, path, self.key_of(address))
            return await _call_in(self._page_threads, call, TIMEOUT_SECONDS)
        return b""

    async def recognise(self, address: str, paths: Iterable[str]) -> Kind:
        """Return the kind that one of these pages identifies. Raise `ModelListError` if the server does not answer."""
        for path in paths:
            kind = recognise_page(path, await self.read_page(address, path))
            if kind is not GENERIC:
                return kind
        return GENERIC

    async def request_adapter(self, address: str, model: str) -> bool:
        """Name a model in a request that runs no inference, and return whether the server has accepted it.

        Raises:
            NoModelList: the server does not speak HTTP/1.
            ModelListError: it did not answer, or failed to load the model.
        """
        body = json.dumps({"model": model, "prompt": "a"}).encode()
        call = partial(_request, address, "/tokenize", self.key_of(address), body, LOAD_SECONDS)
        status, _ = await _call_in(self._load_threads, call, LOAD_SECONDS)
        if status not in (HTTPStatus.OK, HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
            raise ModelListError(f"status {status}")
        return status == HTTPStatus.OK

    def _fetch(self, address: str) -> tuple[str, ModelList]:
        """Return the key that a server accepts and its models, in a worker thread."""
        for key in dict.fromkeys((self.key_of(address), "", *self._api_keys)):
            status, body = _request(address, "/v1/models", key, None, TIMEOUT_SECONDS)
            if status == HTTPStatus.OK:
                return key, self._parse(body)
            is_server_error = status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED
            if is_server_error or status == HTTPStatus.TOO_MANY_REQUESTS:
                raise ModelListError(f"status {status}")
            if key and status not in KEY_REFUSALS:
                break
        if status in KEY_REFUSALS:
            raise KeyRefused(f"status {status}; pass the servers' API keys with --models-key-file, one on each line")
        raise NoModelList

    def _parse(self, body: bytes) -> ModelList:
        """Return the models in a reply. Equal lists are parsed once, and share their memory."""
        digest = sha256(_CHANGING_FIELDS.sub(b"", body)).digest()
        cards = self._parsed.get(digest)
        if cards is None:
            cards = self._parsed[digest] = parse_cards(_entries_of(body))
        return cards


async def _call_in(threads: ThreadPoolExecutor, call: Callable[[], T], timeout_seconds: float) -> T:
    """Run an HTTP call in a worker thread, and translate its errors."""
    try:
        async with asyncio.timeout(timeout_seconds + TIMEOUT_SECONDS):  # a socket's timeout allows a slow trickle
            return await asyncio.get_running_loop().run_in_executor(threads, call)
    except TimeoutError:
        raise ModelListError(f"no answer within {timeout_seconds:g} s") from None
    except (RemoteDisconnected, OSError) as error:
        raise ModelListError(error.strerror or str(error)) from error
    except BadStatusLine as error:  # such as a gRPC server
        raise NoModelList from error
    except HTTPException as error:
        raise ModelListError(f"invalid HTTP response ({type(error).__name__})") from error


def _request(address: str, path: str, key: str, body: bytes | None, timeout_seconds: float) -> tuple[int, bytes]:
    """Send a GET, or a POST if there is a JSON body, and return the response's status and body."""
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    if body is not None:
        headers["Content-Type"] = "application/json"
    with closing(HTTPConnection(address, timeout=timeout_seconds)) as connection:
        connection.request("GET" if body is None else "POST", path, body, headers)
        with connection.getresponse() as response:
            return response.status, response.read(MAX_RESPONSE_BYTES)


def _read_page(address: str, path: str, key: str) -> bytes:
    """Return the body of a successful GET, or else nothing."""
    status, body = _request(address, path, key, None, TIMEOUT_SECONDS)
    if status in (HTTPStatus.TEMPORARY_REDIRECT, HTTPStatus.PERMANENT_REDIRECT):  # an app mounted in FastAPI
        status, body = _request(address, f"{path}/", key, None, TIMEOUT_SECONDS)
    return body if status == HTTPStatus.OK else b""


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
