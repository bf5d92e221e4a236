"""A request's way through one gateway's hold queue and scheduler, without HTTP."""

from bisect import bisect
from collections.abc import Callable

from lab.mocks.llm.prompts import BLOCK_TOKENS
from lab.simulations.llm_fleets.workloads import Turn
from trimtab.balancer.prefix_router import BYTES_PER_TOKEN
from trimtab.balancer.prompt import BLOCK_ENDS, Prompt
from trimtab_gateway.combining.response import Share
from trimtab_gateway.request.headers import Request
from trimtab_gateway.services.service import Service

CHAT_HEADERS = {":method": "POST", ":path": "/v1/chat/completions"}


class Attempt:
    """Does for one request what Envoy and the picker do.

    Args:
        submit: called on admission. It gives the request to the server in `assignment`, and reports its progress.
        refuse: called on a refusal, with its reason and the seconds of `Retry-After`.
    """

    def __init__(
        self,
        service: Service,
        request: Request,
        prompt: Prompt,
        submit: Callable[[Attempt], None],
        refuse: Callable[[str, int], None],
    ) -> None:
        self._service = service
        self._queue = service.hold_queue
        self._request = request
        self._prompt = prompt
        self._submit = submit
        self._refuse = refuse

    def start(self) -> None:
        """Enter the hold queue, which may admit or refuse the request at once."""
        self._waiter = self._queue.arrive(self, self._request)
        self._queue.admit(self._waiter, self._queue.need_of(self._waiter, sees_first_token=True), self._prompt)

    def on_refused(self, reason: str, retry_after_seconds: int) -> None:
        """Leave the hold queue, and report the reason with the gate that held the request."""
        description = f"{reason} ({self._waiter.gate})"
        self._queue.leave(self._waiter, succeeded=False)
        self._refuse(description, retry_after_seconds)

    def on_admitted(self, result: str | Share) -> None:
        """Have the scheduler assign a server, and submit the request."""
        assert isinstance(result, str)
        prompts = {self._service.pool: self._prompt}
        self.assignment = self._service.scheduler.assign(self._request, prompts, endpoint=result)
        self._submit(self)

    def on_first_token(self, *, may_be_withheld: bool = False) -> None:
        """Tell the gateway that the stream has begun."""
        self.assignment.on_first_token(may_be_withheld=may_be_withheld)
        self._queue.on_first_token(self._waiter)

    def on_end(self) -> None:
        """Tell the gateway that the response has ended with success."""
        self.assignment.status = 200
        self.assignment.finish()
        self._queue.leave(self._waiter, succeeded=True)


def prompt_of(turn: Turn, block_tokens: int = BLOCK_TOKENS) -> Prompt:
    """Return a prompt whose hashes are equal where the turn's blocks are."""
    block_bytes = BYTES_PER_TOKEN * block_tokens
    size_bytes = BYTES_PER_TOKEN * turn.input_tokens
    ends = BLOCK_ENDS[: bisect(BLOCK_ENDS, min(size_bytes, block_bytes * len(turn.blocks)))]
    return Prompt(tuple(f"{turn.blocks[(end - 1) // block_bytes]} {end}" for end in ends), size_bytes)
