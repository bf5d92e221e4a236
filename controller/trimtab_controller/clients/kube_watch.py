"""A watch on one Kubernetes collection."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import urlencode

from urllib3 import BaseHTTPResponse, PoolManager
from urllib3.exceptions import HTTPError

from trimtab_controller.clients.http_limits import MESSAGE_MAX_CHARS, close_connections, error_type_for_status, one_line
from trimtab_controller.errors import Rejected, Unreachable

SYSTEM = "Kubernetes"
WATCH_SECONDS = 60
"""The duration of one watch. Shorter notices a dead connection sooner, but resends all objects more often."""
EVENT_LIMIT_BYTES = 4 << 20
"""More than the API server stores in one object."""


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

    def objects(self) -> Iterator[dict[str, Any]]:
        """Yield each existing object, then each added or changed one, until the watch ends or is stopped.

        Raises:
            DependencyError: the watch was refused, or its connection failed.
        """
        # Version 0 starts from the server's cache. Without it, the watch fails while that cache lags behind etcd.
        query = urlencode({"watch": "true", "resourceVersion": "0", "timeoutSeconds": WATCH_SECONDS})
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
                if not self._is_stopped:
                    yield from _changed_objects(response)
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


def _changed_objects(response: BaseHTTPResponse) -> Iterator[dict[str, Any]]:
    """Yield the added and modified objects in a watch response; raise on an error event or an oversized one."""
    unfinished = b""
    for chunk in response.stream(1 << 16, decode_content=False):
        *lines, unfinished = (unfinished + chunk).split(b"\n")
        if len(unfinished) > EVENT_LIMIT_BYTES:
            raise Rejected(SYSTEM, f"watch: an event is larger than {EVENT_LIMIT_BYTES >> 20} MiB")
        for line in filter(None, lines):
            match json.loads(line):
                case {"type": "ADDED" | "MODIFIED", "object": dict(changed)}:
                    yield changed
                case {"type": "ERROR", "object": status}:
                    raise Unreachable(SYSTEM, f"watch: {_status_message(json.dumps(status))}")


def _status_message(body: str) -> str:
    """Return the message of a Status object, or the text itself if it is none."""
    try:
        return one_line(json.loads(body)["message"])
    except (ValueError, KeyError, TypeError):
        return one_line(body)
