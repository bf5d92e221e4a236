"""Asks a model server for its list of models."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from hashlib import sha256
from http import HTTPStatus
from http.client import BadStatusLine, HTTPConnection, HTTPException, RemoteDisconnected
from weakref import WeakValueDictionary

from trimtab_gateway.pool.models import ModelCard, parse_cards

TIMEOUT_SECONDS = 2.0
"""Time for a server to answer. Requests for an unknown model, and the end of a cold start, wait this long at most."""
MAX_RESPONSE_BYTES = 8 << 20
"""Bounds the memory that one faulty server's reply can take."""
THREADS = 16
"""Servers that are asked at once, over all services."""
_CHANGING_FIELDS = re.compile(rb'"(?:created": ?[0-9]+|id": ?"modelperm-[0-9a-f]+")')
"""What vLLM and SGLang generate for each reply."""


class _ModelList(dict[str, ModelCard]):
    """A parsed list. Unlike a plain dict, it can be cached for as long as a catalog refers to it."""


class NoModelList(Exception):
    """The server does not implement `GET /v1/models`."""


class ModelListError(Exception):
    """The list could not be read this time. The message says why."""


class ModelClient:
    """Calls `GET /v1/models`, without proxies or redirects.

    Args:
        api_key: sent as a bearer token, unless it is empty.
    """

    def __init__(self, api_key: str = "") -> None:
        self._headers = {"Authorization": f"Bearer {api_key}"} if api_key else {}
        self._threads = ThreadPoolExecutor(THREADS, thread_name_prefix="models")
        self._parsed: WeakValueDictionary[bytes, _ModelList] = WeakValueDictionary()  # by the digest of the reply

    async def fetch(self, address: str) -> Mapping[str, ModelCard]:
        """Return the models of the server at this IP:PORT.

        Raises:
            NoModelList: the server has no such list.
            ModelListError: it did not answer, or answered with an error.
        """
        try:
            async with asyncio.timeout(2 * TIMEOUT_SECONDS):  # the socket's timeout does not cover a slow trickle
                return await asyncio.get_running_loop().run_in_executor(self._threads, self._fetch, address)
        except TimeoutError:
            raise ModelListError(f"no answer within {TIMEOUT_SECONDS:g} s") from None
        except (RemoteDisconnected, OSError) as error:
            raise ModelListError(error.strerror or str(error)) from error
        except BadStatusLine as error:  # such as a gRPC server
            raise NoModelList from error
        except HTTPException as error:
            raise ModelListError(f"invalid HTTP response ({type(error).__name__})") from error

    def _fetch(self, address: str) -> Mapping[str, ModelCard]:
        """Make the call, in a worker thread."""
        with closing(HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("GET", "/v1/models", headers=self._headers)
            response = connection.getresponse()
            body = response.read(MAX_RESPONSE_BYTES)
        status = response.status
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            raise ModelListError(f"status {status}; pass the servers' API key with --models-key-file")
        is_server_error = status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED
        if is_server_error or status == HTTPStatus.TOO_MANY_REQUESTS:
            raise ModelListError(f"status {status}")
        if status != HTTPStatus.OK:
            raise NoModelList
        return self._parse(body)

    def _parse(self, body: bytes) -> Mapping[str, ModelCard]:
        """Return the models in a reply. Equal lists are parsed once, and share their memory."""
        digest = sha256(_CHANGING_FIELDS.sub(b"", body)).digest()
        cards = self._parsed.get(digest)
        if cards is None:
            cards = self._parsed[digest] = _ModelList(parse_cards(_entries_of(body)))
        return cards


def _entries_of(body: bytes) -> object:
    """Return the entries of a reply. Raise `NoModelList` if it is not a list of models."""
    try:
        document = json.loads(body)
    except (ValueError, RecursionError):
        document = None
    if not isinstance(document, dict) or not isinstance(document.get("data"), list):
        raise NoModelList
    return document["data"]
