"""HTTP calls that end: an answer arrives whole, within one time limit and one size limit, or not at all.

urllib3's own timeouts count anew for each read, so that a server that drips has none. What is compressed is not taken: it could unpack to
more than there is memory.
"""

from __future__ import annotations

import socket
import ssl
import threading
from collections.abc import Mapping
from http import HTTPStatus
from io import BytesIO
from types import TracebackType
from typing import Any, Self

from urllib3 import HTTPResponse, PoolManager
from urllib3.exceptions import HTTPError, NewConnectionError
from urllib3.exceptions import TimeoutError as WireTimeout

from controller.errors import Conflict, Denied, DependencyError, NotFound, Rejected, Throttled, TimedOut, Unreachable
from trimtab._clock import SYSTEM_CLOCK, Clock, Timer

_BY_STATUS: Mapping[int, type[DependencyError]] = {
    HTTPStatus.UNAUTHORIZED: Denied,
    HTTPStatus.FORBIDDEN: Denied,
    HTTPStatus.NOT_FOUND: NotFound,
    HTTPStatus.REQUEST_TIMEOUT: TimedOut,
    HTTPStatus.CONFLICT: Conflict,
    HTTPStatus.TOO_MANY_REQUESTS: Throttled,
    HTTPStatus.GATEWAY_TIMEOUT: TimedOut,
}
MESSAGE_LIMIT = 400
_calling = threading.local()


class Unfit(HTTPError):
    """An answer that is refused, and why."""


class Limits:
    """The limits of one call, which is made inside `with` and through a pool manager that is `limited`.

    Args:
        seconds: how long it may take. Then its connection is shut, and `expired` is true.
        most_bytes: how large its answer may be.
    """

    def __init__(self, seconds: float, most_bytes: int, clock: Clock = SYSTEM_CLOCK) -> None:
        self.seconds = seconds
        self.expired = False
        self._most_bytes = most_bytes
        self._lock = threading.Lock()
        self._over = False
        self._sock: Any = None
        self._clock = clock
        self._timer: Timer | None = None

    def __enter__(self) -> Self:
        _calling.limits = self
        self._timer = self._clock.call_later(self.seconds, self._expire)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        del _calling.limits
        self._end()

    def watch(self, sock: Any) -> None:
        """Remember which socket to shut. The connection may let go of it before the answer is read, so it is kept here."""
        with self._lock:
            self._sock = sock
            if self.expired:
                self._shut()

    def whole(self, response: Any) -> HTTPResponse:
        """The same answer, read to its end.

        Raises:
            Unfit: it is too large, or compressed. Of an error the status is enough.
        """
        headers = {name: value for name, value in response.headers.items() if name.lower() != "transfer-encoding"}
        coding = response.headers.get("content-encoding", "identity").lower()
        try:
            content = self._read(response)
        except BaseException:
            response.close()
            raise
        self._end()
        if self.expired:  # one without a length ends quietly when its connection is shut
            raise WireTimeout
        if coding not in {"", "identity"}:
            if response.status < HTTPStatus.MULTIPLE_CHOICES:
                raise Unfit(f"the answer is compressed ({coding}); turn compression off in the proxy before it")
            headers, content = {}, b""
        return HTTPResponse(BytesIO(content), headers, response.status, reason=response.reason, preload_content=False)

    def _read(self, response: Any) -> bytes:
        content = bytearray()
        for chunk in response.stream(1 << 16, decode_content=False):
            content += chunk
            if len(content) > self._most_bytes:
                raise Unfit(f"the answer is larger than {self._most_bytes >> 20} MiB")
        return bytes(content)

    def _end(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        with self._lock:
            self._over = True

    def _expire(self) -> None:
        with self._lock:
            if self._over:  # the connection may already serve another call
                return
            self.expired = True
            self._shut()

    def _shut(self) -> None:
        if self._sock is None:
            return
        try:
            # Not SSLSocket.shutdown, which takes the TLS state away from the thread that is reading.
            socket.socket.shutdown(self._sock, socket.SHUT_RDWR)
        except OSError:
            return  # closed already


def limited(pool_manager: Any) -> None:
    """Make each call through this urllib3 PoolManager keep the `Limits` that it is made in."""
    pool_manager.pool_classes_by_scheme = {
        scheme: _limited(pool) for scheme, pool in pool_manager.pool_classes_by_scheme.items()
    }


def _limited(pool: type[Any]) -> type[Any]:
    connection: type[Any] = pool.ConnectionCls

    def request(self: Any, *args: Any, **options: Any) -> None:
        connection.request(self, *args, **options)  # connects, if need be, under urllib3's own limits
        _calling.limits.watch(self.sock)

    def urlopen(self: Any, *args: Any, **options: Any) -> HTTPResponse:
        limits: Limits = _calling.limits
        return limits.whole(pool.urlopen(self, *args, **options | {"preload_content": False}))

    watched = type(f"Limited{connection.__name__}", (connection,), {"request": request})
    return type(f"Limited{pool.__name__}", (pool,), {"ConnectionCls": watched, "urlopen": urlopen})


def close_connections(manager: PoolManager) -> None:
    """Close all idle connections. `clear` alone would leave their sockets open until they are garbage collected."""
    for key in manager.pools.keys():  # noqa: SIM118 - this container refuses iteration
        if pool := manager.pools.get(key):
            pool.close()
    manager.clear()


def refusal(status: int) -> type[DependencyError]:
    """What a status means that is no success."""
    refused = HTTPStatus.BAD_REQUEST <= status < HTTPStatus.INTERNAL_SERVER_ERROR
    return _BY_STATUS.get(status, Rejected if refused else Unreachable)


def failure(system: str, what: str, error: Exception, limits: Limits) -> DependencyError:
    """What came of a call without an answer, in the operating system's own words."""
    chain = _causes(error)
    if limits.expired or any(
        isinstance(cause, WireTimeout | TimeoutError) and not isinstance(cause, NewConnectionError) for cause in chain
    ):  # to urllib3 a refused connection is a kind of timeout
        return TimedOut(system, f"{what}: no answer within {limits.seconds:.1f} s")
    if isinstance(error, Unfit):
        return Rejected(system, f"{what}: {error}")
    tls = "TLS: " if any(isinstance(cause, ssl.SSLError) for cause in chain) else ""
    return Unreachable(system, f"{what}: {tls}{_innermost(chain)}")


def _causes(error: BaseException) -> list[BaseException]:
    """The error and what it was made of, outermost first: requests and urllib3 wrap, by arguments and by `reason`."""
    chain: list[BaseException] = []
    current: object = error
    while isinstance(current, BaseException) and current not in chain:
        chain.append(current)
        inner = getattr(current, "reason", None)
        if not isinstance(inner, BaseException):
            inner = next((part for part in current.args if isinstance(part, BaseException)), None)
        current = inner or current.__cause__ or current.__context__
    return chain


def _innermost(chain: list[BaseException]) -> str:
    for cause in reversed(chain):
        text = getattr(cause, "strerror", None) or getattr(cause, "verify_message", None)
        if text:
            return str(text).lower()
    return one_line(chain[-1])


def one_line(text: object) -> str:
    """Another program's words, on one line and not too many."""
    line = " ".join(str(text).split()) or type(text).__name__
    return line if len(line) <= MESSAGE_LIMIT else f"{line[:MESSAGE_LIMIT]}..."
