"""The shared implementation of the httpx and httpx2 transports. It imports neither library."""

from collections.abc import AsyncIterator, Callable, Iterator
from types import TracebackType
from typing import Any, Self

from trimtab.balancer.base import BalancerBase, has_untried_endpoint
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import wait, wait_async
from trimtab.errors import NoEndpoints
from trimtab.integrations.outcome import RefusalRetry, ResponseOutcome
from trimtab.integrations.pools import Pools
from trimtab.integrations.prompts import prompt_of_request, wait_for_response_record, wait_for_response_record_async
from trimtab.integrations.responses_api import creates_response
from trimtab.integrations.target import (
    CONNECT_SECONDS,
    IDEMPOTENT,
    SESSION_HEADER,
    join_path,
    parse_endpoint,
    rewrite_redirect,
)


class Attempts:
    """The retry state of one request, for both the sync and the async transport."""

    def __init__(self, http: Any, balancer: BalancerBase, request: Any, retries: int) -> None:
        self._http = http
        self._balancer = balancer
        self._request = request
        self._retries_left = retries
        self._tried: list[str] = []
        self._error: Exception | None = None
        body = b"".join(request.stream) if isinstance(request.stream, http.ByteStream) else None
        self.prompt = prompt_of_request(balancer, request.method, request.url.path, body)
        self._refusal_retry = RefusalRetry(balancer, request.headers.get(SESSION_HEADER), self.prompt)
        self._retry_ticket: Ticket | None = None
        self.ticket: Ticket

    def next_request(self) -> Any:
        """Pick an endpoint and return the request rewritten for it. Raise the last error if no endpoint is left."""
        request = self._request
        key = request.headers.get(SESSION_HEADER)
        try:
            self.ticket = self._retry_ticket or self._balancer.pick(exclude=self._tried, key=key, prompt=self.prompt)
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
        """Return the request's httpx extensions, with the connect timeout capped while another endpoint remains."""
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
        self._retry_ticket = self._refusal_retry.take(
            response.status_code,
            [*self._tried, self.ticket.endpoint],
            method=self._request.method,
            path=self._request.url.path,
        )
        if self._retry_ticket is None:
            return False
        self._retries_left -= 1
        self._tried.append(self.ticket.endpoint)
        self.ticket.release_with_status(response.status_code)
        return True

    def wrap_response(self, response: Any, body: Callable[..., Any]) -> Any:
        """Return the response with its redirect rewritten and its body wrapped so that closing it releases the
        ticket.
        """
        if location := response.headers.get("location"):
            url = self._request.url
            service = f"{url.scheme}://{url.netloc.decode('ascii')}"
            response.headers["location"] = rewrite_redirect(location, self.ticket.endpoint, service)
        is_stored = self.prompt is not None and creates_response(self._request.method, self._request.url.path)
        content_type = response.headers.get("content-type")
        outcome = ResponseOutcome(self.ticket, response.status_code, content_type, is_stored=is_stored)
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
        """Return False if the exception is the endpoint's fault, or None if the pool, proxy or request caused it."""
        http = self._http
        client_side_errors = (http.PoolTimeout, http.ProxyError, http.LocalProtocolError, http.UnsupportedProtocol)
        failed = isinstance(error, (http.TransportError, OSError)) and not isinstance(error, client_side_errors)
        return False if failed else None

    def _is_safe_to_retry(self, error: Exception) -> bool:
        """Return whether the request can be resent: it never connected, or it is idempotent and its connection
        broke.
        """
        http = self._http
        if isinstance(error, (http.ConnectError, http.ConnectTimeout)):
            return True  # no connection was made
        if not isinstance(error, (http.ReadError, http.WriteError, http.CloseError, http.RemoteProtocolError)):
            return False  # a read timeout, for example
        # The connection broke: perhaps the request arrived. A retry also needs a replayable body.
        return self._request.method in IDEMPOTENT and isinstance(self._request.stream, http.ByteStream)


class Body:
    """A response body that releases the ticket when it fails or is closed."""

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
        """Close the response stream and release the ticket."""
        try:
            self._stream.close()
        finally:
            self._outcome.ended()


class AsyncBody:
    """An async response body that releases the ticket when it fails or is closed."""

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
        """Close the response stream and release the ticket."""
        try:
            await self._stream.aclose()
        finally:
            self._outcome.ended()


class Transport:
    """A transport that sends each request to the endpoint that `balancer` picks.

    Requests to an LLM service are routed by their prompt, and others with affinity by `x-session-id`.

    Args:
        balancer: a `Balancer` or an `AsyncBalancer`.
        transport: the underlying transport; by default, one of the library's own for each endpoint.
        retries: how many other endpoints to try after connection failures. One of them may follow a refusal.
        wait_seconds: how long a request waits if there is no server, as during a cold start.

    Raises:
        ConnectError: no endpoint is known. Errors from `transport` pass through.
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
        """Send a request to a picked endpoint, retrying on up to `retries` other endpoints where that is safe."""
        wait(self._balancer, self._wait_seconds)
        attempts = Attempts(self.http, self._balancer, request, self._retries)
        wait_for_response_record(self._balancer, attempts.prompt)
        while True:
            sent = attempts.next_request()
            try:
                response = self._pools.of(attempts.ticket.endpoint).handle_request(sent)
            except BaseException as error:  # noqa: BLE001 - on_error re-raises unless it is retried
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
        """Close all connection pools. The balancer stays open, because other clients may share it."""
        for pool in self._pools.all():
            pool.close()


class AsyncTransport:
    """An async transport that sends each request to the endpoint that `balancer` picks. See `Transport`."""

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
        """Send a request to a picked endpoint, retrying on up to `retries` other endpoints where that is safe."""
        await wait_async(self._balancer, self._wait_seconds)
        attempts = Attempts(self.http, self._balancer, request, self._retries)
        await wait_for_response_record_async(self._balancer, attempts.prompt)
        while True:
            sent = attempts.next_request()
            try:
                response = await self._pools.of(attempts.ticket.endpoint).handle_async_request(sent)
            except BaseException as error:  # noqa: BLE001 - on_error re-raises unless it is retried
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
        """Close all connection pools. The balancer stays open, because other clients may share it."""
        for pool in self._pools.all():
            await pool.aclose()
