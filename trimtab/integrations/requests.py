"""A load-balancing adapter for requests. It needs `pip install trimtab[requests]`.

    session.mount("http://model-service/", BalancedAdapter(balancer))

The URL's host only names the service, and is replaced by the endpoint's scheme, host, port and path. A request counts
as in flight until its body has been read or the response is closed.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from threading import Lock
from typing import Any
from urllib.parse import urlsplit, urlunsplit

import requests
from requests.adapters import HTTPAdapter
from requests.utils import should_bypass_proxies
from urllib3.exceptions import EmptyPoolError, HTTPError, MaxRetryError, NewConnectionError
from urllib3.util import Retry, Timeout

from trimtab.balancer.base import BalancerBase, has_untried_endpoint
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import wait
from trimtab.errors import NoEndpoints
from trimtab.integrations.outcome import RefusalRetry, ResponseOutcome
from trimtab.integrations.prompts import prompt_of_request, wait_for_response_record
from trimtab.integrations.responses_api import creates_response
from trimtab.integrations.target import (
    CONNECT_SECONDS,
    IDEMPOTENT,
    SESSION_HEADER,
    join_path,
    parse_endpoint,
    rewrite_redirect,
)


class BalancedAdapter(HTTPAdapter):
    """An adapter that sends each request to the endpoint that `balancer` picks, with affinity by `x-session-id`.

    Args:
        balancer: a `Balancer` or an `AsyncBalancer`.
        retries: how many other endpoints to try after connection failures. One of them may follow a refusal.
        wait_seconds: how long a request waits if there is no server, as during a cold start.
        options: arguments of `HTTPAdapter`. Retries under `max_retries` go to a different endpoint, and
            `pool_connections` grows to fit all endpoints.

    Raises:
        requests.ConnectionError: no endpoint is known. Errors from requests pass through.
    """

    def __init__(self, balancer: BalancerBase, *, retries: int = 2, wait_seconds: float = 0.0, **options: Any) -> None:
        options = {"pool_maxsize": 100} | options
        super().__init__(**options)
        self._pools = {"maxsize": options["pool_maxsize"], "block": options.get("pool_block", False)}
        self._balancer = balancer
        self._retries = retries
        self._wait_seconds = wait_seconds
        # Take over retries, because urllib3 would retry on the endpoint that failed.
        self._retry_policy = self.max_retries
        self.max_retries = Retry(0, read=False)
        self._max_pools: int = options.get("pool_connections", 10)
        self._hosts: set[str] = set()
        self._resizing = Lock()

    def send(  # noqa: PLR0917 - requests' own signature
        self,
        request: requests.PreparedRequest,
        stream: bool = False,
        timeout: float | tuple[float, float] | tuple[float, None] | None = None,
        verify: bool | str = True,
        cert: bytes | str | tuple[bytes | str, bytes | str] | None = None,
        proxies: Mapping[str, str] | None = None,
    ) -> requests.Response:
        """Send a request to a picked endpoint, retrying on other endpoints where that is safe."""
        wait(self._balancer, self._wait_seconds)
        attempts = _Attempts(request, self._balancer, self._retries, self._retry_policy)
        wait_for_response_record(self._balancer, attempts.prompt)
        while True:
            ticket = attempts.pick()
            try:
                self._ensure_pool_capacity(ticket.endpoint)
                sent = _rewrite_for_endpoint(request, ticket.endpoint)
                # Requests has looked for the service's name in NO_PROXY, not for the endpoint.
                bypass_proxy = should_bypass_proxies(str(sent.url), (proxies or {}).get("no_proxy"))
                used_proxies = {} if bypass_proxy else proxies
                attempt_timeout = attempts.attempt_timeout(timeout)
                response = super().send(
                    sent, stream=stream, timeout=attempt_timeout, verify=verify, cert=cert, proxies=used_proxies
                )
                if attempts.retries_response(ticket.endpoint, response):
                    ticket.release_with_status(response.status_code)
                    continue
            except BaseException as error:
                ticket.release(_outcome_of_error(error))
                if not attempts.retries_error(ticket.endpoint, error):
                    raise
                continue
            # Redirects and cookies belong to the service's name, not to one endpoint of it.
            response.url = str(request.url)
            if location := response.headers.get("location"):
                url = urlsplit(response.url)
                response.headers["location"] = rewrite_redirect(
                    location, ticket.endpoint, f"{url.scheme}://{url.netloc}"
                )
            response.request = request
            is_stored = attempts.prompt is not None and creates_response(request.method or "", request.path_url)
            content_type = response.headers.get("content-type")
            outcome = ResponseOutcome(ticket, response.status_code, content_type, is_stored=is_stored)
            response.raw = _Body(response.raw, outcome)
            return response

    def _ensure_pool_capacity(self, endpoint: str) -> None:
        """Recreate urllib3's pool manager with room for all endpoints, if this new endpoint would not fit."""
        if endpoint in self._hosts:
            return
        with self._resizing:
            if not self._hosts or len(self._hosts) >= self._max_pools:
                self._max_pools = max(self._max_pools, 2 * len(self._balancer.status().endpoints))
                self._hosts.clear()  # with the pools of those that have left
                self.init_poolmanager(self._max_pools, **self._pools)
            self._hosts.add(endpoint)


class _Attempts:
    """The retry state of one request. It applies urllib3's `retry_policy`, but retries on a different endpoint."""

    def __init__(
        self, request: requests.PreparedRequest, balancer: BalancerBase, retries: int, retry_policy: Retry
    ) -> None:
        self._request = request
        self._balancer = balancer
        self._retries_left = retries
        self._retry_policy = retry_policy
        self._tried: list[str] = []
        self._last_error: Exception | None = None
        self._backoff: Callable[[], None] | None = None
        body = request.body.encode(errors="replace") if isinstance(request.body, str) else request.body
        readable_body = body if isinstance(body, bytes) else None
        self.prompt = prompt_of_request(balancer, request.method or "", request.path_url, readable_body)
        self._refusal_retry = RefusalRetry(balancer, request.headers.get(SESSION_HEADER), self.prompt)
        self._retry_ticket: Ticket | None = None

    def pick(self) -> Ticket:
        """Return a ticket for an untried endpoint after any backoff. Raise the last error if none is left."""
        if (ticket := self._retry_ticket) is not None:
            self._retry_ticket = None
            return ticket
        if self._backoff is not None:
            self._backoff()
            self._backoff = None
        try:
            key = self._request.headers.get(SESSION_HEADER)
            return self._balancer.pick(exclude=self._tried, key=key, prompt=self.prompt)
        except NoEndpoints as error:
            if self._last_error is not None:
                raise self._last_error from None
            raise requests.ConnectionError(str(error), request=self._request) from error

    def attempt_timeout(self, timeout: Any) -> Any:
        """Return the caller's timeout, with the connect timeout capped while another endpoint remains to be tried."""
        if (
            not self._retries_left
            or not has_untried_endpoint(self._balancer, self._tried)
            or isinstance(timeout, Timeout)
        ):
            return timeout
        connect, read = timeout if isinstance(timeout, tuple) else (timeout, timeout)
        return CONNECT_SECONDS if connect is None else min(connect, CONNECT_SECONDS), read

    def retries_error(self, endpoint: str, error: BaseException) -> bool:
        """Return whether to retry the request after this exception, and if so count the retry."""
        if self._retries_left and _is_safe_to_retry(self._request, error):
            self._retries_left -= 1
            self._tried.append(endpoint)
            self._last_error = error if isinstance(error, Exception) else None
            return True
        return isinstance(reason := _urllib3_cause(error), HTTPError) and self._consume_retry(endpoint, error=reason)

    def retries_response(self, endpoint: str, response: requests.Response) -> bool:
        """Return whether to retry after this response: under the caller's `max_retries`, or once after a 429 or 503."""
        wanted = self._retry_policy.is_retry(
            str(self._request.method), response.status_code, "retry-after" in response.headers
        )
        if not wanted:
            return self._retries_refusal(endpoint, response)
        if self._consume_retry(endpoint, response=response.raw):
            response.raw.drain_conn()
            return True
        if self._retry_policy.raise_on_status:
            raise requests.exceptions.RetryError(f"too many {response.status_code} error responses", response=response)
        return False

    def _retries_refusal(self, endpoint: str, response: requests.Response) -> bool:
        """Return whether to retry a 429 or 503 on another endpoint. If so, reserve that endpoint and close the
        response.
        """
        if not self._retries_left or not isinstance(self._request.body, bytes | str | None):
            return False
        path = self._request.path_url.partition("?")[0]
        self._retry_ticket = self._refusal_retry.take(
            response.status_code, [*self._tried, endpoint], method=self._request.method or "", path=path
        )
        if self._retry_ticket is None:
            return False
        self._retries_left -= 1
        self._tried.append(endpoint)
        response.close()
        return True

    def _consume_retry(self, endpoint: str, **cause: Any) -> bool:
        """Use one retry of the caller's urllib3 policy and schedule its backoff. Return False if no retry is
        possible.
        """
        if not isinstance(self._request.body, bytes | str | None):
            return False  # a streamed body cannot be replayed
        try:
            self._retry_policy = self._retry_policy.increment(self._request.method, self._request.url, **cause)
        except HTTPError:
            return False
        self._tried = [endpoint] if has_untried_endpoint(self._balancer) else []
        self._backoff = partial(self._retry_policy.sleep, None if self._tried else cause.get("response"))
        return True


def _urllib3_cause(error: BaseException) -> Any:
    """Return the urllib3 error that a requests exception wraps, looking through `MaxRetryError`."""
    cause = error.args[0] if error.args else None
    return cause.reason if isinstance(cause, MaxRetryError) else cause


def _outcome_of_error(error: BaseException) -> bool | None:
    """Return False if the exception is the endpoint's fault, or None if the pool, proxy or request caused it."""
    is_client_side = isinstance(error, requests.exceptions.ProxyError | ValueError) or isinstance(
        _urllib3_cause(error), EmptyPoolError
    )
    return False if isinstance(error, OSError) and not is_client_side else None


def _rewrite_for_endpoint(request: requests.PreparedRequest, endpoint: str) -> requests.PreparedRequest:
    """Return a copy of the request whose URL points at `endpoint`."""
    base = parse_endpoint(endpoint)
    parts = urlsplit(str(request.url))
    copy = request.copy()
    copy.url = urlunsplit((base.scheme, base.netloc, join_path(base.path, parts.path), parts.query, parts.fragment))
    return copy


def _is_safe_to_retry(request: requests.PreparedRequest, error: BaseException) -> bool:
    """Return whether a request can be resent: it never connected, or it is idempotent and its connection broke."""
    if isinstance(error, requests.ConnectTimeout):
        return True
    if not isinstance(error, requests.ConnectionError) or isinstance(error, requests.Timeout):
        return False
    if isinstance(_urllib3_cause(error), NewConnectionError):
        return True
    # The connection broke: perhaps the request arrived. A retry also needs a replayable body.
    return str(request.method) in IDEMPOTENT and isinstance(request.body, bytes | str | None)


class _Body:
    """A proxy for urllib3's response that releases the ticket when the body ends or is closed."""

    def __init__(self, raw: Any, outcome: ResponseOutcome) -> None:
        self._raw = raw
        self._outcome = outcome

    def __getattr__(self, name: str) -> Any:
        return getattr(self._raw, name)

    def stream(self, *args: Any, **kwargs: Any) -> Iterator[bytes]:
        """Yield the body in chunks, and release the ticket at its end or on an error."""
        try:
            for chunk in self._raw.stream(*args, **kwargs):
                self._outcome.received(chunk)
                yield chunk
        except BaseException as error:
            self._outcome.interrupted(error)
            raise
        self._outcome.ended()

    def read(self, *args: Any, **kwargs: Any) -> bytes:
        """Read some or all of the body, and release the ticket at its end or on an error."""
        try:
            data: bytes = self._raw.read(*args, **kwargs)
        except BaseException as error:
            self._outcome.interrupted(error)
            raise
        self._outcome.received(data)
        if not data or (not args and "amt" not in kwargs):
            self._outcome.ended()
        return data

    def __iter__(self) -> Iterator[bytes]:
        return self.stream()

    def close(self) -> None:
        """Release the ticket and close the response."""
        self._outcome.ended()
        self._raw.close()

    def release_conn(self) -> None:
        """Release the ticket and return the connection to the pool."""
        self._outcome.ended()
        self._raw.release_conn()
