"""An adapter for requests that sends each request to the endpoint that a balancer picks. Needs `pip install trimtab[requests]`.

session.mount("http://model-service/", BalancedAdapter(balancer))

The host in the URL is a name for the service; it is replaced by the endpoint's scheme, host, port and path. A request counts as in flight
until its body was read or the response closed.
"""

from __future__ import annotations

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
from trimtab.integrations.target import (
    CONNECT_SECONDS,
    IDEMPOTENT,
    SESSION_HEADER,
    join_path,
    parse_endpoint,
    rewrite_redirect,
)


class BalancedAdapter(HTTPAdapter):
    """Sends each request to the endpoint that `balancer` picks. Requests with the same header `x-session-id` stay at one endpoint.

    Args:
        balancer: either form: picking waits for nothing.
        retries: how many other endpoints may be tried when the connection fails; one of them also after a 429 or 503.
        wait_seconds: how long a request waits for a server when the service has none, for example because it sleeps.
        options: passed on to `requests.adapters.HTTPAdapter`: `max_retries`, `pool_connections`, `pool_maxsize`, `pool_block`. What `max_retries` repeats
            goes to another endpoint than the one that failed. There are pools for all endpoints, whatever `pool_connections` is.

    Raises:
        requests.ConnectionError: no endpoint is known; and whatever requests raises.
    """

    def __init__(self, balancer: BalancerBase, *, retries: int = 2, wait_seconds: float = 0.0, **options: Any) -> None:
        options = {"pool_maxsize": 100} | options
        super().__init__(**options)
        self._pools = {"maxsize": options["pool_maxsize"], "block": options.get("pool_block", False)}
        self._balancer = balancer
        self._retries = retries
        self._wait_seconds = wait_seconds
        # urllib3 would repeat a request where it failed.
        self._retry_policy, self.max_retries = self.max_retries, Retry(0, read=False)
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
        """One request, to as many endpoints as it takes, `retries` + 1 at most."""
        wait(self._balancer, self._wait_seconds)
        attempts = _Attempts(request, self._balancer, self._retries, self._retry_policy)
        while True:
            ticket = attempts.pick()
            try:
                self._ensure_pool_capacity(ticket.endpoint)
                sent = _rewrite_for_endpoint(request, ticket.endpoint)
                # Requests has looked for the service's name in NO_PROXY, not for the endpoint.
                bypass_proxy = should_bypass_proxies(str(sent.url), (proxies or {}).get("no_proxy"))
                used_proxies, attempt_timeout = {} if bypass_proxy else proxies, attempts.attempt_timeout(timeout)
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
            outcome = ResponseOutcome(ticket, response.status_code, response.headers.get("content-type"))
            response.raw = _Body(response.raw, outcome)
            return response

    def _ensure_pool_capacity(self, endpoint: str) -> None:
        """urllib3 keeps the pools of so many hosts only, and before a balancer each endpoint is a host."""
        if endpoint in self._hosts:
            return
        with self._resizing:
            if not self._hosts or len(self._hosts) >= self._max_pools:
                self._max_pools = max(self._max_pools, 2 * len(self._balancer.status().endpoints))
                self._hosts.clear()  # with the pools of those that have left
                self.init_poolmanager(self._max_pools, **self._pools)
            self._hosts.add(endpoint)


class _Attempts:
    """The attempts of one request: where each may go, and whether there is another one.

    `retry_policy` is urllib3's own, which repeats a request where it failed; here it goes elsewhere.
    """

    def __init__(
        self, request: requests.PreparedRequest, balancer: BalancerBase, retries: int, retry_policy: Retry
    ) -> None:
        self._request, self._balancer, self._retries_left, self._retry_policy = request, balancer, retries, retry_policy
        self._tried: list[str] = []
        self._last_error: Exception | None = None
        self._backoff: Callable[[], None] | None = None
        self._refusal_retry = RefusalRetry(balancer, request.headers.get(SESSION_HEADER))
        self._retry_ticket: Ticket | None = None

    def pick(self) -> Ticket:
        """An endpoint that did not fail this request yet. Raises the last error when there is none."""
        if (ticket := self._retry_ticket) is not None:
            self._retry_ticket = None
            return ticket
        if self._backoff is not None:
            self._backoff()
            self._backoff = None
        try:
            return self._balancer.pick(exclude=self._tried, key=self._request.headers.get(SESSION_HEADER))
        except NoEndpoints as error:
            if self._last_error is not None:
                raise self._last_error from None
            raise requests.ConnectionError(str(error), request=self._request) from error

    def attempt_timeout(self, timeout: Any) -> Any:
        """The caller's timeout, with less time to connect while there is another endpoint: a number stands for connecting, too."""
        if (
            not self._retries_left
            or not has_untried_endpoint(self._balancer, self._tried)
            or isinstance(timeout, Timeout)
        ):
            return timeout
        connect, read = timeout if isinstance(timeout, tuple) else (timeout, timeout)
        return CONNECT_SECONDS if connect is None else min(connect, CONNECT_SECONDS), read

    def retries_error(self, endpoint: str, error: BaseException) -> bool:
        """Whether the request may be sent again after this error."""
        if self._retries_left and _is_safe_to_retry(self._request, error):
            self._retries_left -= 1
            self._tried.append(endpoint)
            self._last_error = error if isinstance(error, Exception) else None
            return True
        return isinstance(reason := _urllib3_cause(error), HTTPError) and self._consume_retry(endpoint, error=reason)

    def retries_response(self, endpoint: str, response: requests.Response) -> bool:
        """Return whether the request is sent again: by the caller's `max_retries`, or else once after a refusal."""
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
        if not self._retries_left or not isinstance(self._request.body, bytes | str | None):
            return False
        self._retry_ticket = self._refusal_retry.take(response.status_code, [*self._tried, endpoint])
        if self._retry_ticket is None:
            return False
        self._retries_left -= 1
        self._tried.append(endpoint)
        response.close()
        return True

    def _consume_retry(self, endpoint: str, **cause: Any) -> bool:
        if not isinstance(self._request.body, bytes | str | None):
            return False  # it must be at hand to be sent again
        try:
            self._retry_policy = self._retry_policy.increment(self._request.method, self._request.url, **cause)
        except HTTPError:
            return False
        self._tried = [endpoint] if has_untried_endpoint(self._balancer) else []
        self._backoff = partial(self._retry_policy.sleep, None if self._tried else cause.get("response"))
        return True


def _urllib3_cause(error: BaseException) -> Any:
    """What urllib3 said."""
    cause = error.args[0] if error.args else None
    return cause.reason if isinstance(cause, MaxRetryError) else cause


def _outcome_of_error(error: BaseException) -> bool | None:
    """Whether the endpoint failed. It did not when the pool was full, the proxy was at fault, or the request itself."""
    is_client_side = isinstance(error, requests.exceptions.ProxyError | ValueError) or isinstance(
        _urllib3_cause(error), EmptyPoolError
    )
    return False if isinstance(error, OSError) and not is_client_side else None


def _rewrite_for_endpoint(request: requests.PreparedRequest, endpoint: str) -> requests.PreparedRequest:
    base, parts = parse_endpoint(endpoint), urlsplit(str(request.url))
    copy = request.copy()
    copy.url = urlunsplit((base.scheme, base.netloc, join_path(base.path, parts.path), parts.query, parts.fragment))
    return copy


def _is_safe_to_retry(request: requests.PreparedRequest, error: BaseException) -> bool:
    if isinstance(error, requests.ConnectTimeout):
        return True
    if not isinstance(error, requests.ConnectionError) or isinstance(error, requests.Timeout):
        return False
    if isinstance(_urllib3_cause(error), NewConnectionError):
        return True
    # The connection broke: perhaps the request arrived. Its body must be at hand to be sent again.
    return str(request.method) in IDEMPOTENT and isinstance(request.body, bytes | str | None)


class _Body:
    """urllib3's response, which releases the ticket when it was read to its end or closed; all else is passed on."""

    def __init__(self, raw: Any, outcome: ResponseOutcome) -> None:
        self._raw = raw
        self._outcome = outcome

    def __getattr__(self, name: str) -> Any:
        return getattr(self._raw, name)

    def stream(self, *args: Any, **kwargs: Any) -> Iterator[bytes]:
        """The body in pieces."""
        try:
            for chunk in self._raw.stream(*args, **kwargs):
                self._outcome.received(chunk)
                yield chunk
        except BaseException as error:
            self._outcome.interrupted(error)
            raise
        self._outcome.ended()

    def read(self, *args: Any, **kwargs: Any) -> bytes:
        """The body, or a part of it."""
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
        """Give up what was not read."""
        self._outcome.ended()
        self._raw.close()

    def release_conn(self) -> None:
        """Give the connection back to the pool."""
        self._outcome.ended()
        self._raw.release_conn()
