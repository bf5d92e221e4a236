"""The ticket that counts one request as in flight on an endpoint, from `pick()` until its release."""

from types import TracebackType
from typing import Protocol

from trimtab.balancer.health import Endpoint
from trimtab.balancer.prefix_router import Placement
from trimtab.balancer.ranks import Rank


class TicketIssuer(Protocol):
    """The operations that a ticket needs from the selector that issued it."""

    generation: int

    def release(self, ticket: Ticket, ok: bool | None, seconds: float | None) -> None:
        """Stop counting a ticket as in flight, and record its latency and outcome."""

    def release_with_status(self, ticket: Ticket, status: int) -> None:
        """Release a ticket, deriving the outcome from an HTTP status."""

    def record_response(self, endpoint: str, response_id: str) -> None:
        """Remember which endpoint has stored a response."""

    def drop(self, ticket: Ticket) -> None:
        """Queue a garbage-collected ticket for release."""


class Ticket:
    """One request in flight. Use it in `with` or `async with`, which yield the endpoint, or call `release()`.

    Leaving the block records a success, and an exception records a failure. Cancellation, `GeneratorExit` and
    `KeyboardInterrupt` record only a lower bound of the latency. A ticket that is garbage-collected is released too.
    Only the first release counts.

    Attributes:
        endpoint: the published address.
        started: the monotonic time of the pick, in seconds.
        met: the known requests in flight on the endpoint at that time.
        cost: the request's relative size, where 1 is typical.
        open: whether it still counts as in flight.
        placement: how its prompt was routed; None if it was routed by load alone.
        engine: the data-parallel rank that it was sent to; the same as `slot` if there is none.
    """

    __slots__ = (
        "_selector",
        "cost",
        "endpoint",
        "engine",
        "generation",
        "is_load",
        "met",
        "open",
        "placement",
        "slot",
        "started",
    )

    def __init__(self, core: TicketIssuer, slot: Endpoint, started: float, cost: float = 1) -> None:
        self._selector = core
        self.engine = slot
        self.slot = slot = slot.server if isinstance(slot, Rank) else slot
        self.endpoint = slot.name
        self.started = started
        self.cost = cost
        self.generation = core.generation
        self.met = slot.in_flight + slot.shared
        self.open = False
        self.is_load = True  # a gateway clears this if the response ends before its outcome is known
        self.placement: Placement | None = None

    def release(self, ok: bool | None = True, seconds: float | None = None) -> None:
        """Stop counting the request as in flight, and record its outcome.

        Args:
            ok: whether the endpoint served it; None if it was abandoned or the caller was at fault.
            seconds: its latency; by default, the time since the pick.
        """
        self._selector.release(self, ok, seconds)

    def release_with_status(self, status: int) -> None:
        """Release the ticket, and judge the endpoint by the HTTP status of its response.

        429 and 5xx count as failures. Other 4xx responses count as failures only on an endpoint that returns far more
        of them than the others, such as one with the wrong model.
        """
        self._selector.release_with_status(self, status)

    def record_response(self, response_id: str) -> None:
        """Note that the endpoint has stored this response, so that a matching `previous_response_id` goes there."""
        self._selector.record_response(self.endpoint, response_id)
        if self.engine is not self.slot:  # clients that know the rank prefer this record
            self._selector.record_response(self.engine.name, response_id)

    def __enter__(self) -> str:
        return self.endpoint

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._selector.release(self, outcome_of_exception(kind), None)

    async def __aenter__(self) -> str:
        return self.endpoint

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._selector.release(self, outcome_of_exception(kind), None)

    def __del__(self) -> None:
        if self.open:
            self._selector.drop(self)

    def __repr__(self) -> str:
        return f"<Ticket {self.endpoint} {'open' if self.open else 'released'}>"


def outcome_of_exception(kind: type[BaseException] | None) -> bool | None:
    """Map an exception type to a request's outcome: True for none, False for an error, None for a cancellation."""
    if kind is None:
        return True
    return False if issubclass(kind, Exception) else None
