"""Choose a server for a request: filter by its model and the proxy's subset, then let the balancer score and pick."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from http import HTTPStatus
from itertools import count
from secrets import randbits
from typing import Any

from trimtab import AsyncBalancer, NoEndpoints
from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer import State, Ticket
from trimtab.balancer.base import awaits_response_record, has_alternative, retry_budget, selector_of
from trimtab.balancer.prompt import Prompt, hash_response_id
from trimtab.balancer.retries import REFUSAL_STATUSES
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.address import AddressBook
from trimtab_gateway.scheduling.metrics import Failure, PickerMetrics
from trimtab_gateway.scheduling.models import ModelCatalog

ABORTED_STATUS = 499
"""Status recorded for a response that ends early for an unknown reason. Like any 4xx, it only blames outliers."""


class NoRanking(Exception):
    """No ranking is known yet, so the proxy should choose a server by itself."""


class Scheduler:
    """Assigns requests to the servers of one policy.

    Attributes:
        assignments: the requests in flight, by the id under which the proxy reports them. All schedulers of a process
            share it.
    """

    def __init__(
        self, balancer: AsyncBalancer, assignments: dict[str, Assignment], clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self.balancer = balancer
        self.addresses = AddressBook()
        self.models = ModelCatalog()
        self.metrics = PickerMetrics()
        self.assignments = assignments
        self._selector = selector_of(balancer)
        self._clock = clock
        self._ids = count(randbits(63))  # from a random start, as the proxy may still report a previous picker's ids

    @property
    def is_llm(self) -> bool:
        """Whether the servers are LLM servers."""
        return self._selector.is_llm

    @property
    def is_prefix_aware(self) -> bool:
        """Whether requests are routed by their prompts."""
        return self._selector.prefixes.enabled

    def read_prompt(self, request: Request, document: Mapping[str, Any] | None) -> Prompt | None:
        """Return what the request's parsed body or its path says about its prompt."""
        if not self.is_prefix_aware:
            return None
        prompt = None
        if document is not None and request.calls_generation_api:
            prompt = self._selector.read_prompt(document)
        elif response_id := request.response_id:
            prompt = self._selector.read_prompt({"previous_response_id": response_id})
        if prompt is None and request.calls_generation_api:
            self.metrics.unread_prompts += 1
        return prompt

    def should_wait_for(self, prompt: Prompt | None) -> bool:
        """Return whether another gateway may be about to report the stored response that a prompt refers to."""
        return awaits_response_record(self.balancer, prompt)

    def stores_response(self, response_id: str) -> bool:
        """Return whether one of the servers is known to have stored this response."""
        prefixes = self._selector.prefixes
        return prefixes.server_of_response(hash_response_id(response_id, prefixes.key)) is not None

    def suggest(self, request: Request) -> str | None:
        """Return a lightly loaded server's address without counting a request on it, or None if there is none."""
        with suppress(NoEndpoints):
            endpoint, _ = self._selector.preview(self._filtered_out(request), None, None)
            return self.addresses.address(endpoint)
        return None

    def preview(self, request: Request, prompt: Prompt | None, avoid: Collection[str] = ()) -> tuple[str, int] | None:
        """Return the endpoint that a request would get now and its uncached bytes there, or None if there is none.

        Args:
            avoid: endpoints to use only if no other can answer.
        """
        required = self._filtered_out(request)
        is_pinned = prompt is not None and bool(prompt.previous_response)
        for excluded in ({*required, *avoid}, required) if avoid and not is_pinned else (required,):
            with suppress(NoEndpoints):
                endpoint, cached_bytes = self._selector.preview(excluded, request.session, prompt)
                size_bytes = request.body_bytes if prompt is None else prompt.size_bytes
                return endpoint, size_bytes - cached_bytes
        return None

    def assign(
        self, request: Request, prompt: Prompt | None, parse_seconds: float = 0.0, endpoint: str = ""
    ) -> Assignment | None:
        """Pick a server, and count the request as in flight on it. Return None if no server qualifies.

        Args:
            endpoint: the server to use, unless it has left in the meantime.

        Raises:
            NoRanking: no ranking is known yet.
        """
        started_at = self._clock.monotonic()
        excluded = self._filtered_out(request)
        if self.addresses.address(endpoint):
            excluded = set(self._selector.names()) - {endpoint}
        try:
            ticket = self.balancer.pick(exclude=excluded, key=request.session, prompt=prompt)
        except NoEndpoints as error:
            if self.balancer.status().state is State.NONE:
                self.balancer.ask_for_servers()
                raise NoRanking(str(error)) from error
            self.metrics.failures[Failure.NO_SERVER] += 1
            return None
        self.metrics.count_pick(ticket, parse_seconds + self._clock.monotonic() - started_at)
        return Assignment(self, f"{next(self._ids):016x}", ticket, prompt)

    def endpoints_except(self, addresses: Collection[str]) -> set[str]:
        """Return the balancer's endpoints whose IP:PORT is not in `addresses`."""
        return {name for name in self._selector.names() if self.addresses.address(name) not in addresses}

    def record_late_report(self, address: str, *, failed: bool, response_id: str) -> None:
        """Apply what the proxy reports about a request that is no longer in flight, to the server at `address`."""
        for endpoint in self._selector.names():
            if address and self.addresses.address(endpoint) == address:
                if failed:
                    self.metrics.failures[Failure.ERROR_EVENT] += 1
                    self.balancer.record(endpoint, 0.0, ok=False)
                if response_id:
                    self._selector.record_response(endpoint, response_id)

    def _filtered_out(self, request: Request) -> Collection[str]:
        """Return the endpoints that a request may not go to."""
        excluded = set(self.addresses.unusable)
        if request.model:
            excluded |= self.models.endpoints_without(request.model)
        if request.subset is not None:
            excluded |= self.endpoints_except(request.subset)
        return excluded


class Assignment:
    """One request that is in flight on a server, until `finish` is called.

    Attributes:
        address: the server's IP:PORT.
        may_retry: whether the proxy may send the request elsewhere if this server refuses it.
        status: of the server's response; 0 before it arrives, or if the proxy made the response itself.
    """

    __slots__ = ("_prompt", "_scheduler", "_ticket", "address", "id", "may_retry", "status")

    def __init__(self, scheduler: Scheduler, request_id: str, ticket: Ticket, prompt: Prompt | None) -> None:
        self._scheduler = scheduler
        self._ticket = ticket
        self._prompt = prompt
        self.address = scheduler.addresses.address(ticket.endpoint)
        self.status = 0
        budget = retry_budget(scheduler.balancer)
        budget.deposit()
        is_pinned = ticket.placement is not None and ticket.placement.is_pinned
        self.may_retry = budget.allows_retry() and has_alternative(scheduler.balancer) and not is_pinned
        self.id = request_id
        scheduler.assignments[self.id] = self

    def on_response(self, status: int, served_by: str, attempts: int) -> None:
        """Record the response's status and any retry, and move the request if a different server has answered.

        Args:
            served_by: that server's IP:PORT; empty if the proxy does not say.
        """
        scheduler = self._scheduler
        self.status = status
        if attempts > 1:
            scheduler.metrics.failures[Failure.RETRIED] += 1
            if self.may_retry:
                retry_budget(scheduler.balancer).withdraw()
        if status >= HTTPStatus.BAD_REQUEST:
            scheduler.metrics.failures[failure_of(status)] += 1
        if served_by in ("", self.address):
            return
        # The chosen server refused or was unreachable, or the proxy does not know it yet.
        self._ticket.release(ok=False if attempts > 1 else None)
        self.address = served_by
        with suppress(NoEndpoints):
            self._ticket = scheduler.balancer.pick(exclude=scheduler.endpoints_except({served_by}), prompt=self._prompt)

    def on_stream_failure(self, status: int, failure: Failure) -> None:
        """Record `status` as the outcome of a response that failed after its headers reported success."""
        if self.status and self._ticket.open:
            self._scheduler.metrics.failures[failure] += 1
            self._ticket.release_with_status(status)

    def on_unanswered(self) -> None:
        """Record that the client left before the first byte of the response's body."""
        if self._ticket.open:
            self._scheduler.metrics.failures[Failure.UNANSWERED] += 1
            selector_of(self._scheduler.balancer).release_unanswered(self._ticket)

    def on_response_id(self, response_id: str) -> None:
        """Record that the server has stored this response."""
        self._ticket.record_response(response_id)

    def finish(self, *, is_complete: bool = True) -> None:
        """Stop counting the request as in flight, and report its outcome unless that has been done."""
        self._scheduler.assignments.pop(self.id, None)
        if not is_complete:
            self._ticket.release_with_status(ABORTED_STATUS)
        elif self.status:
            self._ticket.release_with_status(self.status)
        else:
            self._ticket.release(None)


def failure_of(status: int) -> Failure:
    """Classify an HTTP error status."""
    if status in REFUSAL_STATUSES:
        return Failure.REFUSED
    return Failure.SERVER_ERROR if status >= HTTPStatus.INTERNAL_SERVER_ERROR else Failure.CLIENT_ERROR
