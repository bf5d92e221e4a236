"""What the transports for httpx and httpx2 have in common: the two differ in their name only. Imports neither."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterator
from types import TracebackType
from typing import Any, Self

from trimtab.balancer.base import BalancerBase, has_untried_endpoint
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import wait, wait_async
from trimtab.errors import NoEndpoints
from trimtab.integrations.outcome import RefusalRetry, ResponseOutcome
from trimtab.integrations.pools import Pools
from trimtab.integrations.target import (
    CONNECT_SECONDS,
    IDEMPOTENT,
    SESSION_HEADER,
    join_path,
    parse_endpoint,
    rewrite_redirect,
)


class Attempts:
    """The attempts of one request, whatever does the sending."""

    def __init__(self, http: Any, balancer: BalancerBase, request: Any, retries: int) -> None:
        self._http = http
        self._balancer = balancer
        self._request = request
        self._retries_left = retries
        self._tried: list[str] = []
        self._error: Exception | None = None
        self._refusal_retry = RefusalRetry(balancer, request.headers.get(SESSION_HEADER))
        self._retry_ticket: Ticket | None = None
        self.ticket: Ticket

    def next_request(self) -> Any:
        """The request, rewritten for a newly picked endpoint. Raises the last error when there is no other endpoint."""
        request = self._request
        key = request.headers.get(SESSION_HEADER)
        try:
            self.ticket = self._retry_ticket or self._balancer.pick(exclude=self._tried, key=key)
        except NoEndpoints as error:
            if self._error is not None:
                raise self._error from None
            raise self._http.ConnectError(str(error), request=request) from error
        self._retry_ticket = None
        base = parse_endpoint(self.ticket.endpoint)
        raw_path = join_path(base.path, request.url.raw_path.decode("ascii")).encode("ascii")
        url = request.url.copy_with(scheme=base.scheme, host=base.hostname, port=base.port, raw_path=raw_path)
        headers = request.headers.copy()
        headers["Host"] = url.netloc.decode("ascii")
        return self._http.Request(
            request.method, url, headers=headers, stream=request.stream, extensions=self._extensions()
        )

    def _extensions(self) -> dict[str, Any]:
        """The request's own, with less time to connect while there is another endpoint: `timeout=8` for a request replaces the client's `connect=1`."""
        extensions: dict[str, Any] = self._request.extensions
        if not self._retries_left or not has_untried_endpoint(self._balancer, self._tried):
            return extensions
        timeout = extensions.get("timeout") or {}
        connect = timeout.get("connect")
        connect_seconds = CONNECT_SECONDS if connect is None else min(connect, CONNECT_SECONDS)
        return {**extensions, "timeout": {**timeout, "connect": connect_seconds}}

    def retries_refusal(self, response: Any) -> bool:
        """Return whether the response is a refusal that the next attempt replaces. The caller then closes it."""
        if not self._retries_left or not isinstance(self._request.stream, self._http.ByteStream):
            return False
        self._retry_ticket = self._refusal_retry.take(response.status_code, [*self._tried, self.ticket.endpoint])
        if self._retry_ticket is None:
            return False
        self._retries_left -= 1
        self._tried.append(self.ticket.endpoint)
        self.ticket.release_with_status(response.status_code)
        return True

    def wrap_response(self, response: Any, body: Callable[..., Any]) -> Any:
        """The response, whose body releases the ticket."""
        if location := response.headers.get("location"):
            url = self._request.url
            service = f"{url.scheme}://{url.netloc.decode('ascii')}"
            response.headers["location"] = rewrite_redirect(location, self.ticket.endpoint, service)
        outcome = ResponseOutcome(self.ticket, response.status_code, response.headers.get("content-type"))
        response.stream = body(response.stream, outcome)
        return response

    def on_error(self, error: BaseException) -> None:
        """Release the ticket; raise `error` unless the request may be sent to another endpoint."""
        self.ticket.release(self._outcome_of_error(error))
        if not self._retries_left or not isinstance(error, Exception) or not self._is_safe_to_retry(error):
            raise error
        self._retries_left -= 1
        self._tried.append(self.ticket.endpoint)
        self._error = error

    def _outcome_of_error(self, error: BaseException) -> bool | None:
        """Whether the endpoint failed. It did not when the pool was full, the proxy was at fault, or the request itself."""
        http = self._http
        client_side_errors = (http.PoolTimeout, http.ProxyError, http.LocalProtocolError, http.UnsupportedProtocol)
        failed = isinstance(error, (http.TransportError, OSError)) and not isinstance(error, client_side_errors)
        return False if failed else None

    def _is_safe_to_retry(self, error: Exception) -> bool:
        http = self._http
        if isinstance(error, (http.ConnectError, http.ConnectTimeout)):
            return True  # no connection was made
        if not isinstance(error, (http.ReadError, http.WriteError, http.CloseError, http.RemoteProtocolError)):
            return False  # a read timeout, for example
        # The connection broke: perhaps the request arrived. Its body must be at hand to be sent again.
        return self._request.method in IDEMPOTENT and isinstance(self._request.stream, http.ByteStream)


class Body:
    """A response's body; releases the ticket when it is closed, whatever closes it, and however far it was read."""

    def __init__(self, stream: Any, outcome: ResponseOutcome) -> None:
        self._stream = stream
        self._outcome = outcome

    def __iter__(self) -> Iterator[bytes]:
        try:
            for chunk in self._stream:
                self._outcome.received(chunk)
                yield chunk
        except BaseException as error:
            self._outcome.interrupted(error)
            raise

    def close(self) -> None:
        """Give up what was not read."""
        try:
            self._stream.close()
        finally:
            self._outcome.ended()


class AsyncBody:
    """The same for asyncio."""

    def __init__(self, stream: Any, outcome: ResponseOutcome) -> None:
        self._stream = stream
        self._outcome = outcome

    async def __aiter__(self) -> AsyncIterator[bytes]:
        try:
            async for chunk in self._stream:
                self._outcome.received(chunk)
                yield chunk
        except BaseException as error:
            self._outcome.interrupted(error)
            raise

    async def aclose(self) -> None:
        """Give up what was not read."""
        try:
            await self._stream.aclose()
        finally:
            self._outcome.ended()


class Transport:
    """Sends each request to the endpoint that `balancer` picks. Requests with the same header `x-session-id` stay at one endpoint.

    Args:
        balancer: either form: picking waits for nothing.
        transport: what does the sending; by default one of the library's own for each endpoint.
        retries: how many other endpoints may be tried when the connection fails; one of them also after a 429 or 503.
        wait_seconds: how long a request waits for a server when the service has none, for example because it sleeps.

    Raises:
        ConnectError: no endpoint is known; and whatever `transport` raises.
    """

    http: Any
    """httpx or httpx2."""
    body: type[Body]

    def __init__(
        self, balancer: BalancerBase, transport: Any = None, *, retries: int = 2, wait_seconds: float = 0.0
    ) -> None:
        self._balancer = balancer
        self._pools = Pools(self.http, self.http.HTTPTransport, balancer, transport)
        self._retries = retries
        self._wait_seconds = wait_seconds

    def handle_request(self, request: Any) -> Any:
        """One request, to as many endpoints as it takes, `retries` + 1 at most."""
        wait(self._balancer, self._wait_seconds)
        attempts = Attempts(self.http, self._balancer, request, self._retries)
        while True:
            sent = attempts.next_request()
            try:
                response = self._pools.of(attempts.ticket.endpoint).handle_request(sent)
            except BaseException as error:  # noqa: BLE001 - raised again in there, unless it may be retried
                attempts.on_error(error)
            else:
                if not attempts.retries_refusal(response):
                    return attempts.wrap_response(response, self.body)
                response.close()
            finally:
                for pool in self._pools.left():
                    pool.close()

    def __enter__(self) -> Self:
        for pool in self._pools.all():
            pool.__enter__()
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None = None,
        exc_value: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> None:
        for pool in self._pools.all():
            pool.__exit__(exc_type, exc_value, traceback)

    def close(self) -> None:
        """Close the connections. The balancer stays: it may serve others."""
        for pool in self._pools.all():
            pool.close()


class AsyncTransport:
    """The same for asyncio."""

    http: Any
    body: type[AsyncBody]

    def __init__(
        self, balancer: BalancerBase, transport: Any = None, *, retries: int = 2, wait_seconds: float = 0.0
    ) -> None:
        self._balancer = balancer
        self._pools = Pools(self.http, self.http.AsyncHTTPTransport, balancer, transport)
        self._retries = retries
        self._wait_seconds = wait_seconds

    async def handle_async_request(self, request: Any) -> Any:
        """One request, to as many endpoints as it takes, `retries` + 1 at most."""
        await wait_async(self._balancer, self._wait_seconds)
        attempts = Attempts(self.http, self._balancer, request, self._retries)
        while True:
            sent = attempts.next_request()
            try:
                response = await self._pools.of(attempts.ticket.endpoint).handle_async_request(sent)
            except BaseException as error:  # noqa: BLE001 - raised again in there, unless it may be retried
                attempts.on_error(error)
            else:
                if not attempts.retries_refusal(response):
                    return attempts.wrap_response(response, self.body)
                await response.aclose()
            finally:
                for pool in self._pools.left():
                    await pool.aclose()

    async def __aenter__(self) -> Self:
        for pool in self._pools.all():
            await pool.__aenter__()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None = None,
        exc_value: BaseException | None = None,
        traceback: TracebackType | None = None,
    ) -> None:
        for pool in self._pools.all():
            await pool.__aexit__(exc_type, exc_value, traceback)

    async def aclose(self) -> None:
        """Close the connections. The balancer stays: it may serve others."""
        for pool in self._pools.all():
            await pool.aclose()
