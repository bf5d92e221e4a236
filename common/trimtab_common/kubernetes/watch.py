"""A watch on one Kubernetes collection."""

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from typing import Any, NamedTuple
from urllib.parse import urlencode

from urllib3 import BaseHTTPResponse, PoolManager
from urllib3.exceptions import HTTPError

from trimtab_common.errors import Rejected, Unreachable
from trimtab_common.http_limits import MESSAGE_MAX_CHARS, close_connections, error_type_for_status, one_line

SYSTEM = "Kubernetes"
WATCH_SECONDS = 60
"""The duration of one watch. Shorter notices a dead connection sooner, but needs more requests."""
EVENT_LIMIT_BYTES = 4 << 20
"""More than the API server stores in one object."""


class WatchEvent(NamedTuple):
    """An object that was added, changed or deleted."""

    object: dict[str, Any]
    is_deleted: bool = False


class Watch:
    """A long-running request with a connection of its own. One thread reads it, and any thread may stop it."""

    def __init__(
        self, pool: PoolManager, url: str, headers: Callable[[], Mapping[str, str]], *, timeout_seconds: float
    ) -> None:
        self._pool = pool
        self._url = url
        self._headers = headers
        self._timeout_seconds = timeout_seconds
        self._response: BaseHTTPResponse | None = None
        self._is_stopped = False
        self.version = 0
        """The resource version from which `events` continues; 0 if the last watch did not end normally."""
        self.selectors: Mapping[str, str] = {}
        """The query parameters that restrict it to some of the objects."""

    def events(self, on_open: Callable[[], None] | None = None) -> Iterator[WatchEvent]:
        """Yield each change or deletion since `version`, until the watch ends or is stopped.

        Args:
            on_open: called when the server has accepted the watch.

        Raises:
            DependencyError: the watch was refused, or its connection failed.
        """
        start = self.version
        self.version = 0
        parameters = {"watch": "true", "resourceVersion": start, "timeoutSeconds": WATCH_SECONDS}
        if start:  # with version 0, bookmarks request a streaming list, which needs a recent etcd
            parameters["allowWatchBookmarks"] = "true"
        query = urlencode({**self.selectors, **parameters})
        try:
            self._response = response = self._pool.request(
                "GET",
                f"{self._url}?{query}",
                headers=self._headers(),
                timeout=self._timeout_seconds,
                retries=False,
                redirect=False,
                preload_content=False,
            )
            with contextlib.closing(response):
                if response.status != HTTPStatus.OK:
                    body = response.read(4 * MESSAGE_MAX_CHARS).decode(errors="replace")
                    raise error_type_for_status(response.status)(
                        SYSTEM, f"watch: {response.status} {_status_message(body)}"
                    )
                # The headers must come promptly, but there may be no event for the whole watch.
                if sock := getattr(response.connection, "sock", None):
                    sock.settimeout(WATCH_SECONDS + self._timeout_seconds)
                if on_open is not None:
                    on_open()
                if not self._is_stopped:
                    yield from self._parse_events(response, start)
        except (HTTPError, OSError, ValueError) as error:
            if not self._is_stopped:
                raise Unreachable(SYSTEM, f"watch: {one_line(error)}") from error
        finally:
            close_connections(self._pool)

    def stop(self) -> None:
        """End the watch, and wake the thread that reads it."""
        self._is_stopped = True
        if self._response is not None:
            with contextlib.suppress(OSError, ValueError, RuntimeError):  # it has already ended
                self._response.shutdown()

    def _parse_events(self, response: BaseHTTPResponse, version: int) -> Iterator[WatchEvent]:
        """Yield the events in a watch response, and note how far it has come. Raise on an error event."""
        for line in _lines(response):
            match json.loads(line):
                case {"type": "ADDED" | "MODIFIED" | "DELETED" as kind, "object": dict(changed)}:
                    version = max(version, resource_version(changed))
                    yield WatchEvent(changed, is_deleted=kind == "DELETED")
                case {"type": "BOOKMARK", "object": dict(bookmark)}:
                    version = max(version, resource_version(bookmark))
                case {"type": "ERROR", "object": {"code": HTTPStatus.GONE}}:
                    return  # too old to resume from, so the collection must be listed again
                case {"type": "ERROR", "object": status}:
                    raise Unreachable(SYSTEM, f"watch: {_status_message(json.dumps(status))}")
        self.version = version


def resource_version(raw: Mapping[str, Any]) -> int:
    """Return an object's resource version, or 0 if it is not a number."""
    match raw:
        case {"metadata": {"resourceVersion": str(text)}} if text.isdecimal():
            return int(text)
    return 0


def _lines(response: BaseHTTPResponse) -> Iterator[bytes]:
    """Yield the lines of a watch response as they arrive; raise on an oversized one."""
    unfinished = b""
    for chunk in response.stream(1 << 16, decode_content=False):
        *lines, unfinished = (unfinished + chunk).split(b"\n")
        if len(unfinished) > EVENT_LIMIT_BYTES:
            raise Rejected(SYSTEM, f"watch: an event is larger than {EVENT_LIMIT_BYTES >> 20} MiB")
        yield from filter(None, lines)


def _status_message(body: str) -> str:
    """Return the message of a Status object, or the text itself if it is none."""
    try:
        return one_line(json.loads(body)["message"])
    except ValueError, KeyError, TypeError:
        return one_line(body)
