"""Time and size limits for HTTP calls, and the translation of their failures into controller errors.

urllib3's timeouts restart with each read, so they never end a response that trickles in. Compressed responses are
refused, because they could expand beyond the available memory.
"""

import contextlib
import socket
import ssl
import threading
from collections.abc import Mapping
from contextvars import ContextVar
from http import HTTPStatus
from types import TracebackType
from typing import Any, Self

from urllib3 import BaseHTTPResponse, HTTPConnectionPool, HTTPResponse, HTTPSConnectionPool, PoolManager
from urllib3.connection import HTTPConnection, HTTPSConnection
from urllib3.exceptions import HTTPError, NewConnectionError
from urllib3.exceptions import TimeoutError as WireTimeout

from trimtab._clock import SYSTEM_CLOCK, Clock, Timer
from trimtab_common.errors import (
    Conflict,
    Denied,
    DependencyError,
    NotFound,
    Rejected,
    Throttled,
    TimedOut,
    Unreachable,
)

_ERROR_BY_STATUS: Mapping[int, type[DependencyError]] = {
    HTTPStatus.UNAUTHORIZED: Denied,
    HTTPStatus.FORBIDDEN: Denied,
    HTTPStatus.NOT_FOUND: NotFound,
    HTTPStatus.REQUEST_TIMEOUT: TimedOut,
    HTTPStatus.CONFLICT: Conflict,
    HTTPStatus.TOO_MANY_REQUESTS: Throttled,
    HTTPStatus.GATEWAY_TIMEOUT: TimedOut,
}
MESSAGE_MAX_CHARS = 400
_ACTIVE_LIMITS: ContextVar[CallLimits] = ContextVar("active_limits")


class UnacceptableResponse(HTTPError):
    """A response that is too large, or compressed."""


class CallLimits:
    """The time and size limits of one HTTP call.

    Send the request inside `with`, without preloading the body, and pass the response to `read`.

    Args:
        seconds: the total time allowed. After it, the connection is shut down and `expired` is true.
        max_bytes: the largest body allowed.
    """

    def __init__(self, seconds: float, max_bytes: int, clock: Clock = SYSTEM_CLOCK) -> None:
        self.seconds = seconds
        self.expired = False
        self._max_bytes = max_bytes
        self._lock = threading.Lock()
        self._is_finished = False
        self._connection: HTTPConnection | None = None
        self._socket: Any = None
        self._response: BaseHTTPResponse | None = None
        self._clock = clock
        self._timer: Timer | None = None

    @staticmethod
    def active() -> CallLimits:
        """Return the limits of the call that this thread is making."""
        return _ACTIVE_LIMITS.get()

    def __enter__(self) -> Self:
        """Make these the thread's active limits, and start the timer."""
        self._token = _ACTIVE_LIMITS.set(self)
        self._timer = self._clock.call_later(self.seconds, self._expire)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Deactivate the limits, and cancel the timer."""
        _ACTIVE_LIMITS.reset(self._token)
        self._finish()

    def track(self, connection: HTTPConnection) -> None:
        """Register the connection to shut down if the time runs out before the response headers are complete."""
        with self._lock:
            self._connection = connection
            self._socket = connection.sock  # after `Connection: close`, the connection drops it before the body is read
            if self.expired:
                self._interrupt()

    def read(self, response: BaseHTTPResponse) -> bytes:
        """Read the whole body. Return an empty body for a compressed error response, whose status says enough.

        Raises:
            Unfit: the body is too large, or a successful response is compressed.
            HTTPError: the time ran out, or the connection failed.
        """
        with self._lock:
            self._response = response
            if self.expired:
                self._interrupt()
        try:
            body = self._read_bounded(response)
        except BaseException:
            response.close()
            raise
        finally:
            self._finish()
        if self.expired:  # a body without a declared length ends without an error when it is interrupted
            raise WireTimeout
        encoding = response.headers.get("content-encoding", "identity").lower()
        if encoding in {"", "identity"}:
            return body
        if response.status < HTTPStatus.MULTIPLE_CHOICES:
            raise UnacceptableResponse(
                f"the answer is compressed ({encoding}); turn compression off in the proxy before it"
            )
        return b""

    def _read_bounded(self, response: BaseHTTPResponse) -> bytes:
        """Read the raw response body, raising as soon as it exceeds the size limit."""
        body = bytearray()
        for chunk in response.stream(1 << 16, decode_content=False):
            body += chunk
            if len(body) > self._max_bytes:
                raise UnacceptableResponse(f"the answer is larger than {self._max_bytes >> 20} MiB")
        return bytes(body)

    def _finish(self) -> None:
        """Cancel the timer and release the connection, so that it can no longer be interrupted."""
        if self._timer is not None:
            self._timer.cancel()
        with self._lock:
            self._is_finished = True
            self._connection = self._socket = self._response = None

    def _expire(self) -> None:
        """Mark the call as timed out and interrupt it, unless it has already finished."""
        with self._lock:
            if not self._is_finished:  # otherwise the connection may already serve another call
                self.expired = True
                self._interrupt()

    def _interrupt(self) -> None:
        """Shut down the call's response or socket, which unblocks the thread that is reading it."""
        if self._response is not None:
            try:
                self._response.shutdown()
            except ValueError:
                pass  # urllib3 cannot shut down TLS inside a TLS proxy tunnel
            except OSError, RuntimeError:
                return  # the response has already ended
            else:
                return
        sock: Any = getattr(self._connection, "sock", None) or self._socket
        if sock is not None:
            with contextlib.suppress(OSError):  # already closed
                # SSLSocket.shutdown would discard the TLS state that the reading thread still uses.
                socket.socket.shutdown(getattr(sock, "socket", sock), socket.SHUT_RDWR)


class _TrackedConnection(HTTPConnection):
    """A connection that registers with the active `CallLimits`.

    `HTTPResponse.shutdown` exists only once the headers have arrived, so it cannot end a call whose headers trickle in.
    """

    def connect(self) -> None:
        """Register with the active limits, then connect."""
        CallLimits.active().track(self)  # a proxy's reply to CONNECT is read here
        super().connect()

    def getresponse(self) -> HTTPResponse:  # type: ignore[override]
        """Register with the active limits, then wait for the response headers."""
        CallLimits.active().track(self)
        return super().getresponse()


class _TrackedTlsConnection(_TrackedConnection, HTTPSConnection):
    """An HTTPS connection that the active limits can interrupt."""


class _TrackedPool(HTTPConnectionPool):
    """A pool of interruptible HTTP connections."""

    ConnectionCls = _TrackedConnection


class _TrackedTlsPool(HTTPSConnectionPool):
    """A pool of interruptible HTTPS connections."""

    ConnectionCls = _TrackedTlsConnection


def track_connections(manager: PoolManager) -> None:
    """Let `CallLimits` interrupt this manager's calls while they wait for headers. Calling it again has no effect."""
    if manager.pool_classes_by_scheme["http"] is HTTPConnectionPool:  # a SOCKS manager needs its own pools
        manager.pool_classes_by_scheme = {"http": _TrackedPool, "https": _TrackedTlsPool}


def close_connections(manager: PoolManager) -> None:
    """Close all idle connections. `clear` alone would leave their sockets open until they are garbage collected."""
    for key in manager.pools.keys():  # noqa: SIM118 - this container refuses iteration
        if pool := manager.pools.get(key):
            pool.close()
    manager.clear()


def error_type_for_status(status: int) -> type[DependencyError]:
    """Return the `DependencyError` subclass that corresponds to an unsuccessful HTTP status."""
    refused = HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR
    return _ERROR_BY_STATUS.get(status, Rejected if refused else Unreachable)


def translate_http_error(system: str, operation: str, error: Exception, limits: CallLimits) -> DependencyError:
    """Translate the exception of an HTTP call that got no usable response into a `DependencyError`."""
    chain = _exception_chain(error)
    if limits.expired or any(
        isinstance(cause, WireTimeout | TimeoutError) and not isinstance(cause, NewConnectionError) for cause in chain
    ):  # to urllib3 a refused connection is a kind of timeout
        return TimedOut(system, f"{operation}: no answer within {limits.seconds:.1f} s")
    if isinstance(error, UnacceptableResponse):
        return Rejected(system, f"{operation}: {error}")
    tls = "TLS: " if any(isinstance(cause, ssl.SSLError) for cause in chain) else ""
    return Unreachable(system, f"{operation}: {tls}{_root_cause_message(chain)}")


def _exception_chain(error: BaseException) -> list[BaseException]:
    """Return an exception and those it wraps, outermost first, following `reason`, arguments and causes."""
    chain: list[BaseException] = []
    current: object = error
    while isinstance(current, BaseException) and current not in chain:
        chain.append(current)
        inner = getattr(current, "reason", None)
        if not isinstance(inner, BaseException):
            inner = next((part for part in current.args if isinstance(part, BaseException)), None)
        current = inner or current.__cause__ or current.__context__
    return chain


def _root_cause_message(chain: list[BaseException]) -> str:
    """Return the innermost operating system or TLS message in an exception chain, or else the last exception's text."""
    for cause in reversed(chain):
        text = getattr(cause, "strerror", None) or getattr(cause, "verify_message", None)
        if text:
            return str(text).lower()
    return one_line(chain[-1])


def one_line(text: object) -> str:
    """Collapse a value's text to a single line, and truncate it for use in a message."""
    line = " ".join(str(text).split()) or type(text).__name__
    return line if len(line) <= MESSAGE_MAX_CHARS else f"{line[:MESSAGE_MAX_CHARS]}..."
