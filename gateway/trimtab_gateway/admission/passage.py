"""The stages of admission, as a request's handler sees them: the wait for a cold start, and the wait for a permit."""

from collections.abc import Callable
from functools import partial
from typing import NoReturn, Protocol, Self

from trimtab.balancer.prompt import Prompt
from trimtab_gateway.admission.counters import Refusal
from trimtab_gateway.admission.hold_queue import HoldQueue
from trimtab_gateway.admission.messages import describe_refusal
from trimtab_gateway.admission.waiter import Need, Waiter
from trimtab_gateway.combining.response import Share
from trimtab_gateway.grpc.call import OutOfMemory
from trimtab_gateway.request.answer import NO_ROOM_FOR_BODY, Answer, Answered, WaitExpired, error, still_starting
from trimtab_gateway.request.headers import PRIORITY_HEADER, Request
from trimtab_gateway.runtime import http_status
from trimtab_gateway.runtime.promise import Promise
from trimtab_gateway.runtime.tasks import release_later


class HeldBody(Protocol):
    """The body of a request that may have to wait."""

    @property
    def is_arriving(self) -> bool:
        """Whether the proxy may still stream chunks here of which it keeps no copy."""

    @property
    def takes_scarce_memory(self) -> bool:
        """Whether the body, if it waited, would take memory that other requests need."""


def check_priority(queue: HoldQueue, request: Request) -> None:
    """Raise `Answered` if admission control would need a priority that it cannot read."""
    if queue.terms.has_priorities and request.priority is None and request.traffic.has_caller:
        message = f"Invalid {PRIORITY_HEADER}; expected high, normal, low or an integer."
        raise Answered(error(http_status.BAD_REQUEST, message, "invalid_priority"))


class Passage:
    """A context manager for one request's place in a hold queue, and later for its permit.

    Attributes:
        has_succeeded: whether the server has answered with a 2xx status.
        busy_seconds: how long the permit outlasts the block, because the server goes on without its client.
        on_end: called once with `has_succeeded`, before the next request can take the slot.
    """

    waiter: Waiter

    def __init__(self, queue: HoldQueue, request: Request, body: HeldBody) -> None:
        self._queue = queue
        self._request = request
        self._body = body
        self._decision: Promise[str | Share | Answer] = Promise()  # ends the current wait
        self.has_succeeded = self.has_left = False
        self.busy_seconds = 0.0
        self.on_end: Callable[[bool], None] | None = None

    def __enter__(self) -> Self:
        self.waiter = self._queue.arrive(self, self._request)
        return self

    def __exit__(self, *_: object) -> None:
        if not self.has_left:
            release_later(self.busy_seconds, self.detach())
        del self.waiter  # it refers back to this object, which would otherwise wait for the garbage collector

    def leave_early(self) -> None:
        """Give up the permit before the block ends."""
        self.detach()()

    def detach(self) -> Callable[[], None]:
        """End the request's use of its permit, and return what gives the permit up."""
        self.has_left = True
        if self.on_end is not None:
            self.on_end(self.has_succeeded)
        return partial(self._queue.leave, self.waiter, succeeded=self.has_succeeded)

    @property
    def is_exempt(self) -> bool:
        """Whether the request may not be refused for load."""
        return self._queue.terms.is_exempt(self.waiter)

    @property
    def holds_server_slot(self) -> bool:
        """Whether the request has a stated slot of one server, so that a retry on another could exceed its slots."""
        permit = self.waiter.permit
        # A server with learned slots refuses any excess by itself, so its requests keep their retry and failover.
        return permit is not None and permit.engine is not None and self.waiter.need is not Need.LEARNED_SLOT

    async def wait_for_cold_start(self) -> None:
        """Return once the service has a server. Raise `Answered` if the request cannot wait that long."""
        queue = self._queue
        if not queue.cold_start.is_active or queue.pool.members.draining_holders(self._request):
            return
        if self._body.takes_scarce_memory:
            queue.refuse(self.waiter, Refusal.COLD_START)
        else:
            queue.await_cold_start(self.waiter)
        try:
            await self._decision
        except OutOfMemory, WaitExpired:
            queue.refuse(self.waiter, Refusal.COLD_START)
        await self._take_decision()
        self._decision = Promise()

    async def admit(self, prompt: Prompt | None, *, sees_first_token: bool) -> str | Share:
        """Return the request's engine once it may go, "" if any will do, or its share of a combined call.

        Raises:
            Answered: it is refused.
        """
        queue = self._queue
        need = queue.need_of(self.waiter, sees_first_token=sees_first_token)
        if need is Need.NOTHING or self._can_hold_body():
            queue.admit(self.waiter, need, prompt)
        else:
            queue.refuse(self.waiter, Refusal.QUEUE_FULL)
        return await self._wait_for_permit()

    async def readmit(self, busy_seconds: float) -> str | Share:
        """Wait for another slot, because the request's server is gone. The old one stays taken for this long."""
        self._decision = Promise()
        release_later(busy_seconds, self._queue.requeue(self.waiter))
        return await self._wait_for_permit()

    async def _wait_for_permit(self) -> str | Share:
        queue = self._queue
        try:
            await self._decision
        except WaitExpired:
            queue.refuse(self.waiter, Refusal.COLD_START if queue.cold_start.is_active else Refusal.TIMEOUT)
        except OutOfMemory:  # a failed call would become a 500, or bypass admission
            if self.is_exempt and self._body.is_arriving and not queue.cold_start.is_active:
                raise Answered(NO_ROOM_FOR_BODY) from None  # chunks have been dropped, so forwarding would truncate it
            queue.refuse(self.waiter, Refusal.COLD_START if queue.cold_start.is_active else Refusal.QUEUE_FULL)
        return await self._take_decision()

    def reject(self, answer: Answer) -> NoReturn:
        """End an invalid request, without counting it as refused or abandoned."""
        self.waiter.is_decided = True
        raise Answered(answer)

    def _can_hold_body(self) -> bool:
        """Return whether the request's body can stay in memory while it waits for admission."""
        if self.is_exempt and self._body.is_arriving:
            return False  # a memory shortage would drop its further chunks, and it could no longer be forwarded
        is_likely_to_wait = self._queue.is_backed_up or self.waiter.traffic.yields
        return not (is_likely_to_wait and self._body.takes_scarce_memory)

    async def _take_decision(self) -> str | Share:
        """Return the engine's name or the share, or raise the refusal."""
        decision = await self._decision
        if isinstance(decision, Answer):
            raise Answered(decision)
        return decision

    # The hold queue's decisions

    def on_cold_start_over(self) -> None:
        """Continue, now that the service has a server."""
        self._decision.set_result("")

    def on_admitted(self, result: str | Share) -> None:
        """Continue, to this engine or to any, or with a share."""
        self._decision.set_result(result)

    def on_refused(self, reason: Refusal, retry_after_seconds: int) -> None:
        """End the request with 503 during a cold start, and with 429 under overload."""
        if reason is Refusal.COLD_START:
            answer = still_starting(retry_after_seconds)
        else:
            tenant = None if self.waiter.traffic.yields else self.waiter.tenant.name
            message = describe_refusal(reason, self._queue.terms.stated_rules, tenant, retry_after_seconds)
            answer = error(http_status.TOO_MANY_REQUESTS, message, str(reason), retry_after_seconds=retry_after_seconds)
        self._decision.set_result(answer)
