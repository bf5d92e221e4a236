"""A minimal JSON client for the Kubernetes API that raises the server's own error messages.

The lab does not reuse the controller's client, so that a bug in that client cannot hide itself in tests.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import requests

APPLY = "application/apply-patch+yaml"
MERGE = "application/merge-patch+json"
JSON_PATCH = "application/json-patch+json"


class ApiError(Exception):
    """An error response: its HTTP status, and the reason, message and causes from its Status body."""

    def __init__(self, status: int, reason: str, message: str, causes: Sequence[Mapping[str, str]] = ()) -> None:
        super().__init__(f"{status} {reason}: {message}")
        self.causes = causes
        self.status = status
        self.reason = reason
        self.message = message


class KubeApi:
    """One connection pool to one API server; use one per thread.

    Args:
        server: `https://127.0.0.1:PORT` or `http://...`.
        ca: the CA's file, for https.
        cert: files of a client certificate and its key.
        token: a bearer token, instead of a certificate.
        timeout_seconds: limit for connecting and for each read.
    """

    def __init__(
        self,
        server: str,
        *,
        ca: Path | None = None,
        cert: tuple[Path, Path] | None = None,
        token: str = "",
        timeout_seconds: float = 10.0,
    ) -> None:
        self.server = server
        self.timeout_seconds = timeout_seconds
        self._watch: requests.Response | None = None
        self._session = requests.Session()
        self._session.trust_env = False  # never use a proxy for loopback
        self._session.headers["User-Agent"] = "trimtab-lab/1"
        if ca is not None:
            self._session.verify = str(ca)
        if cert is not None:
            self._session.cert = (str(cert[0]), str(cert[1]))
        if token:
            self._session.headers["Authorization"] = f"Bearer {token}"

    def call(
        self, method: str, path: str, body: Any = None, content_type: str = "application/json", **params: Any
    ) -> Any:
        """Send a request and return the decoded JSON (None if empty), or the text of a non-JSON response.

        Raise ApiError for a status of 400 or above, and a `requests` exception if there is no response.
        """
        response = self._session.request(
            method,
            self.server + path,
            params=params,
            json=body,
            headers={"Content-Type": content_type, "Accept": "application/json"},
            timeout=self.timeout_seconds,
        )
        is_json = response.headers.get("Content-Type", "").startswith("application/json")
        document = response.json() if is_json and response.content else None
        if response.status_code >= requests.codes.bad_request:
            status = document if isinstance(document, dict) else {}
            causes = (status.get("details") or {}).get("causes", ())
            reason, message = status.get("reason", response.reason), status.get("message", response.text)
            raise ApiError(response.status_code, reason, message, causes)
        return document if is_json else response.text

    def get(self, path: str, **params: Any) -> Any:
        """Send a GET request."""
        return self.call("GET", path, **params)

    def post(self, path: str, body: Any, **params: Any) -> Any:
        """Send a POST request."""
        return self.call("POST", path, body, **params)

    def put(self, path: str, body: Any, **params: Any) -> Any:
        """Send a PUT request."""
        return self.call("PUT", path, body, **params)

    def merge(self, path: str, body: Any, **params: Any) -> Any:
        """Send a JSON merge patch."""
        return self.call("PATCH", path, body, MERGE, **params)

    def apply(self, path: str, body: Any, manager: str, **params: Any) -> Any:
        """Perform a server-side apply as the given field manager."""
        return self.call("PATCH", path, body, APPLY, fieldManager=manager, **params)

    def delete(self, path: str, body: Any = None, **params: Any) -> Any:
        """Send a DELETE request."""
        return self.call("DELETE", path, body, **params)

    def watch(self, path: str, since: str = "0") -> Iterator[Any]:
        """Yield a collection's events after a version, or else from its current objects on. Each read may time out."""
        url = self.server + path
        # Without a version, the server waits for its cache to catch up with etcd, and times out on a quiet collection.
        params = {"watch": "1", "resourceVersion": since}
        with self._session.get(url, params=params, stream=True, timeout=self.timeout_seconds) as response:
            self._watch = response
            response.raise_for_status()
            yield from map(json.loads, response.iter_lines(chunk_size=None))

    def interrupt_watch(self) -> None:
        """End the read of another thread's `watch`, if there is one."""
        if self._watch is not None:
            with contextlib.suppress(OSError, RuntimeError, ValueError):  # it has already ended
                self._watch.raw.shutdown()

    def answers(self, path: str) -> bool:
        """Return whether a GET request for the path succeeds."""
        try:
            self.get(path)
        except ApiError, requests.RequestException:
            return False
        return True

    def close(self) -> None:
        """Close its connections."""
        self._session.close()
