"""A LiteLLM callback that routes each request to the deployment that a balancer picks.

    litellm_settings:
      callbacks: trimtab.integrations.litellm.routing

`TRIMTAB_POLICY` names the policy as `namespace/name`, and `TRIMTAB_REDIS_URL` its Redis. `TRIMTAB_WAIT_SECONDS` is how
long requests wait for a cold start. A deployment is balanced if the host and port of its `api_base` are in the ranking;
the other deployments of its model group keep their share of the requests.
"""

import logging
import os
import random
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from litellm.integrations.custom_logger import CustomLogger

from trimtab.balancer import Balancer
from trimtab.balancer.base import BalancerBase
from trimtab.balancer.ticket import Ticket
from trimtab.balancer.waiting import wait_async
from trimtab.errors import NoEndpoints, TrimtabError
from trimtab.integrations.target import SESSION_HEADER, parse_endpoint

_METADATA_KEY = "trimtab"


class _TicketCarrier(str):
    """The endpoint's name in a request's metadata, carrying the ticket, which is released if the request is dropped.

    Attributes:
        ticket: the ticket of the latest attempt.
        request: LiteLLM's trace id, because callers may reuse one metadata dict for many requests.
        tried: the endpoints of earlier attempts.
    """

    __slots__ = ("request", "ticket", "tried")
    ticket: Ticket
    request: str | None
    tried: frozenset[str]

    def __deepcopy__(self, _: Any) -> _TicketCarrier:
        return self

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (str(self),)


class Routing(CustomLogger):  # type: ignore[misc]
    """A callback that narrows LiteLLM's choice to one deployment, and counts the request until it ends.

    Args:
        balancer: a `Balancer` or an `AsyncBalancer`.
        wait_seconds: how long a request waits if there is no server, as during a cold start.
    """

    logs_every_failed_attempt = True
    """Asks LiteLLM to report also the attempts that it repeats elsewhere."""

    def __init__(self, balancer: BalancerBase, wait_seconds: float = 0.0) -> None:
        super().__init__()
        self._balancer = balancer
        self._wait_seconds = wait_seconds
        self._has_warned = False

    def pre_call_check(self, deployment: dict[str, Any]) -> None:
        """Warn once that a synchronous call was not balanced. LiteLLM calls this hook only for synchronous calls."""
        if self._has_warned:
            return
        ranked = {_host_and_port(endpoint) for endpoint in self._balancer.status().endpoints} - {None}
        if _host_and_port(deployment.get("litellm_params", {}).get("api_base")) in ranked:
            self._has_warned = True
            logging.getLogger("trimtab.balancer").warning(
                "%s: LiteLLM's synchronous calls, such as Router.completion(), bypass Trimtab; "
                "use Router.acompletion(), or set api_base to the Trimtab gateway",
                self._balancer.policy,
            )

    async def async_filter_deployments(
        self,
        model: str,
        healthy_deployments: list[dict[str, Any]],
        messages: Any,
        request_kwargs: dict[str, Any] | None = None,
        parent_otel_span: Any = None,  # noqa: ARG002 - LiteLLM's own signature
    ) -> list[dict[str, Any]]:
        """Narrow a model group's deployments for one attempt to the one that the balancer picks.

        Deployments outside the ranking are returned instead for their proportional share of the requests.
        """
        request = request_kwargs or {}
        metadata = _metadata(request)
        tried = _fail_previous_attempt(request, metadata)
        await wait_async(self._balancer, self._wait_seconds)
        known = {_host_and_port(endpoint): endpoint for endpoint in self._balancer.status().endpoints}
        known.pop(None, None)
        candidates = [(known.get(_host_and_port(d["litellm_params"].get("api_base"))), d) for d in healthy_deployments]
        ranked = {endpoint for endpoint, _ in candidates if endpoint is not None}
        unranked = [d for endpoint, d in candidates if endpoint is None]
        if not ranked or random.random() * len(candidates) < len(unranked):  # noqa: S311 - not security-sensitive
            return unranked
        try:
            ticket = self._balancer.pick(
                exclude=set(known.values()) - (ranked - tried or ranked),
                key=_session_key(request, metadata),
                prompt={"model": model, "messages": messages, "tools": request.get("tools")},
            )
        except NoEndpoints:  # the ranking changed in between
            return healthy_deployments
        carrier = metadata[_METADATA_KEY] = _TicketCarrier(ticket.endpoint)
        carrier.ticket = ticket
        carrier.request = request.get("litellm_trace_id")
        carrier.tried = tried
        return [d for endpoint, d in candidates if endpoint == ticket.endpoint]

    async def async_log_success_event(self, kwargs: Mapping[str, Any], *_: Any, **__: Any) -> None:
        """Release the request's ticket as a success, once the response or stream is complete."""
        _release_ticket(_metadata(kwargs.get("litellm_params") or {}), HTTPStatus.OK)

    async def async_log_failure_event(self, kwargs: Mapping[str, Any], *_: Any, **__: Any) -> None:
        """Release the ticket of a failed attempt, with the HTTP status of its error."""
        _release_ticket(_metadata(kwargs.get("litellm_params") or {}), _status_of(kwargs.get("exception")))

    async def async_post_call_failure_hook(
        self, request_data: Mapping[str, Any], original_exception: BaseException, *_: Any, **__: Any
    ) -> None:
        """Release the ticket when the proxy gives up on a request, as LiteLLM may not report its last attempt."""
        _release_ticket(_metadata(request_data), _status_of(original_exception))


def _status_of(error: object) -> int:
    """Return the HTTP status that LiteLLM's error stands for. An error in a stream may carry the stream's 200."""
    status = getattr(error, "status_code", None)
    return status if isinstance(status, int) and status >= HTTPStatus.BAD_REQUEST else HTTPStatus.INTERNAL_SERVER_ERROR


def _fail_previous_attempt(request: Mapping[str, Any], metadata: Mapping[str, Any]) -> frozenset[str]:
    """Release the ticket of this request's previous attempt as failed, and return all endpoints tried so far."""
    carrier = metadata.get(_METADATA_KEY)
    if (
        not isinstance(carrier, _TicketCarrier)
        or carrier.request is None
        or carrier.request != request.get("litellm_trace_id")
    ):
        return frozenset()
    carrier.ticket.release(ok=False)
    return carrier.tried | {carrier.ticket.endpoint}


def _release_ticket(metadata: Mapping[str, Any], status: int) -> None:
    """Release the ticket in a request's metadata with an HTTP status, if there is one."""
    carrier = metadata.get(_METADATA_KEY)
    if isinstance(carrier, _TicketCarrier):
        carrier.ticket.release_with_status(status)


def _metadata(request: Mapping[str, Any]) -> dict[str, Any]:
    """Return the metadata dict that LiteLLM carries along with a request, or an empty one."""
    candidates = [request.get(name) for name in ("litellm_metadata", "metadata")]
    return next((metadata for metadata in candidates if metadata), {})


def _session_key(request: Mapping[str, Any], metadata: Mapping[str, Any]) -> str | None:
    """Return the session affinity key from the session header or the metadata's `session_id`, or None."""
    headers = (request.get("proxy_server_request") or {}).get("headers") or {}
    return headers.get(SESSION_HEADER) or metadata.get("session_id")


def _host_and_port(url: str | None) -> tuple[str | None, int | None] | None:
    """Return a URL's (host, port), using the scheme's default port, or None if it is not an HTTP address."""
    try:
        parts = parse_endpoint(url or "")
        port = parts.port
    except TrimtabError, ValueError:
        return None
    return parts.hostname, port or (443 if parts.scheme == "https" else 80)


def _from_environment() -> Routing:
    """Create the routing callback and its balancer from the TRIMTAB_* environment variables."""
    policy = os.environ.get("TRIMTAB_POLICY", "")
    if not policy:
        raise TrimtabError("TRIMTAB_POLICY is not set; it is namespace/name of the policy that publishes the ranking")
    wait = os.environ.get("TRIMTAB_WAIT_SECONDS") or "0"
    if not wait.strip().replace(".", "", 1).isdecimal():
        raise TrimtabError(f"TRIMTAB_WAIT_SECONDS is {wait!r}; it must be a number of seconds")
    balancer = Balancer(policy, os.environ.get("TRIMTAB_REDIS_URL", "redis://localhost:6379/0"))
    return Routing(balancer, float(wait))


def __getattr__(name: str) -> Any:
    """Create `routing` on first access, so that importing this module needs no environment variables."""
    if name != "routing":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = callback = _from_environment()
    return callback
