"""Response handling that the HTTP integrations share: retrying refusals, and releasing the ticket."""

from __future__ import annotations

from collections.abc import Collection

from trimtab.balancer.base import BalancerBase, retry_budget
from trimtab.balancer.retries import REFUSAL_STATUSES
from trimtab.balancer.ticket import Ticket, outcome_of_exception
from trimtab.errors import NoEndpoints
from trimtab.integrations.streams import ErrorEventScanner, is_event_stream


class ResponseOutcome:
    """An observer of one response body, which releases the ticket on an error event, an exception or the end."""

    def __init__(self, ticket: Ticket, status: int, content_type: str | None) -> None:
        self._ticket = ticket
        self._status = status
        self._scanner = ErrorEventScanner() if is_event_stream(content_type) else None

    def received(self, chunk: bytes) -> None:
        """Scan a chunk of the body, and release the ticket with an error status if it contains an error event."""
        if self._scanner is not None and (status := self._scanner.scan(chunk)):
            self._ticket.release_with_status(status)

    def interrupted(self, error: BaseException) -> None:
        """Record that reading ended with an exception: a failure, unless the caller gave up."""
        self._ticket.release(outcome_of_exception(type(error)))

    def ended(self) -> None:
        """Record that the body was read to its end, or closed."""
        self._ticket.release_with_status(self._status)


class RefusalRetry:
    """The one retry that a request gets after a 429 or 503."""

    def __init__(self, balancer: BalancerBase, key: str | None) -> None:
        self._balancer = balancer
        self._key = key
        self._budget = retry_budget(balancer)
        self._budget.deposit()
        self._is_used = False

    def take(self, status: int, tried: Collection[str]) -> Ticket | None:
        """Return a ticket for an endpoint that is not in `tried`, or None if the response goes to the caller."""
        if status not in REFUSAL_STATUSES or self._is_used or not self._budget.allows_retry():
            return None
        if set(self._balancer.status().serving) <= set(tried):
            return None
        try:
            ticket = self._balancer.pick(exclude=tried, key=self._key)
        except NoEndpoints:
            return None
        self._is_used = True
        self._budget.withdraw()
        return ticket
