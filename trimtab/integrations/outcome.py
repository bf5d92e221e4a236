"""Response handling that the HTTP integrations share: retrying refusals, and releasing the ticket."""

from collections.abc import Collection

from trimtab.balancer.base import BalancerBase, retry_budget
from trimtab.balancer.prompt import Prompt
from trimtab.balancer.retries import is_refusal
from trimtab.balancer.ticket import Ticket, outcome_of_exception
from trimtab.errors import NoEndpoints
from trimtab.integrations.responses_api import ResponseIdScanner
from trimtab.integrations.streams import ErrorEventScanner, is_event_stream
from trimtab.integrations.target import IDEMPOTENT


class ResponseOutcome:
    """An observer of one response body, which releases the ticket on an error event, an exception or the end.

    Args:
        is_stored: whether the server may store this response, so that its id must be recorded.
    """

    def __init__(self, ticket: Ticket, status: int, content_type: str | None, *, is_stored: bool = False) -> None:
        self._ticket = ticket
        self._status = status
        self._scanner = ErrorEventScanner() if is_event_stream(content_type) else None
        self._id_scanner = ResponseIdScanner() if is_stored else None

    def received(self, chunk: bytes) -> None:
        """Scan a chunk of the body for the response's id, and release the ticket if it contains an error event."""
        if self._scanner is not None and (status := self._scanner.scan(chunk)):
            self._ticket.release_with_status(status)
        if self._id_scanner is not None and (response_id := self._id_scanner.scan(chunk)):
            self._ticket.record_response(response_id)

    def interrupted(self, error: BaseException) -> None:
        """Record that reading ended with an exception: a failure, unless the caller gave up."""
        self._ticket.release(outcome_of_exception(type(error)))

    def ended(self) -> None:
        """Record that the body was read to its end, or closed."""
        self._ticket.release_with_status(self._status)


class RefusalRetry:
    """The one retry that a request gets after a refusal."""

    def __init__(self, balancer: BalancerBase, key: str | None, prompt: Prompt | None = None) -> None:
        self._balancer = balancer
        self._prompt = prompt
        self._key = key
        self._budget = retry_budget(balancer)
        self._budget.deposit()
        self._is_used = prompt is not None and bool(prompt.previous_response)  # no other server has that response

    def take(self, status: int, tried: Collection[str], *, method: str, path: str) -> Ticket | None:
        """Return a ticket for an endpoint that is not in `tried`, or None if the response goes to the caller."""
        is_refused = is_refusal(status, path, is_idempotent=method in IDEMPOTENT)
        if not is_refused or self._is_used or not self._budget.allows_retry():
            return None
        if set(self._balancer.status().serving) <= set(tried):
            return None
        try:
            ticket = self._balancer.pick(exclude=tried, key=self._key, prompt=self._prompt)
        except NoEndpoints:
            return None
        self._is_used = True
        self._budget.withdraw()
        return ticket
