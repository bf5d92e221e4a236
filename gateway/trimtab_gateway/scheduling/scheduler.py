"""Assigns requests to the servers of one service, as `pipeline` chooses them."""

from collections.abc import Collection, Mapping, Sequence
from itertools import count
from random import Random
from secrets import randbits
from typing import Any

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab.balancer.prompt import Prompt
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.assignment import Assignment
from trimtab_gateway.scheduling.context import Prompts
from trimtab_gateway.scheduling.metrics import Failure, PickerMetrics
from trimtab_gateway.scheduling.pipeline import choose_fallback, choose_server, find_eligible


class UnknownServers(Exception):
    """No membership source knows the servers yet, so the proxy should choose one by itself."""


class Scheduler:
    """Assigns requests to the servers of one pool.

    Args:
        assignments: the requests in flight by id, shared by all schedulers of a process.
    """

    def __init__(
        self, pool: Pool, assignments: dict[str, Assignment], random: Random, clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self.pool = pool
        self.metrics = PickerMetrics()
        self._assignments = assignments
        self._random = random
        self._clock = clock
        self._ids = count(randbits(63))  # from a random start, as the proxy may still report a previous picker's ids

    def read_prompt(self, request: Request, document: Mapping[str, Any] | None) -> Prompt | None:
        """Return what the request's parsed body or its path says about its prompt."""
        if not self.pool.settings.prefix_aware:
            return None
        if document is not None and request.calls_generation_api:
            return self.pool.state.read_prompt(document)
        if response_id := request.response_id:
            return self.pool.state.read_prompt({"previous_response_id": response_id})
        return None

    def suggest(self, request: Request) -> str | None:
        """Return a lightly loaded server's address without counting a request on it, or None if there is none."""
        server = choose_fallback(self.pool, request, now=self._clock.monotonic(), random=self._random)
        return None if server is None else server.address

    def eligible(self, request: Request) -> Sequence[Engine]:
        """Return the servers that can answer a request."""
        return find_eligible(self.pool, request, now=self._clock.monotonic(), random=self._random)

    def choose(
        self,
        request: Request,
        prompt: Prompt | None,
        among: Sequence[Engine] | None = None,
        with_room: Collection[Engine] | None = None,
    ) -> Engine | None:
        """Return the best server for a request without counting it there, or None if none can answer.

        Args:
            among: the candidates; by default, the whole pool.
            with_room: the engines to use if any of them can answer.
        """
        prompts: Prompts = {} if prompt is None else {self.pool: prompt}
        now = self._clock.monotonic()
        return choose_server(
            (self.pool,), request, prompts, now=now, random=self._random, with_room=with_room, among=among
        )

    def assign(
        self, request: Request, prompts: Prompts, parse_seconds: float = 0.0, endpoint: str = ""
    ) -> Assignment | None:
        """Pick a server, and count the request as in flight on it. Return None if no server qualifies.

        Args:
            prompts: also for the other pools in which the proxy may retry the request.
            endpoint: the name of the engine to use, unless it has left in the meantime.

        Raises:
            UnknownServers: the servers are not known yet.
        """
        pool = self.pool
        started_at = self._clock.monotonic()
        prompt = prompts.get(pool)
        server = pool.members.engine(endpoint) or self.choose(request, prompt)
        if server is None:
            if pool.members.source is None:
                pool.state.ask_for_servers()
                raise UnknownServers(f"no endpoint is known: {pool.state.status().fault}")
            self.metrics.failures[Failure.NO_SERVER] += 1
            return None
        if request.holder is not None:
            server.server.results.record_use(started_at)
        assignment = Assignment(
            f"{next(self._ids):016x}",
            server,
            request,
            prompts,
            has_alternative=request.has_several_services or len(pool.health.serving()) > 1,
            assignments=self._assignments,
            metrics=self.metrics,
            clock=self._clock,
        )
        self.metrics.unread_prompts += prompt is None and pool.settings.prefix_aware and request.calls_generation_api
        seconds = parse_seconds + self._clock.monotonic() - started_at
        self.metrics.count_pick(assignment.ticket, seconds, is_follow_up=request.holder is not None)
        return assignment

    def record_late_failure(self, address: str) -> None:
        """Count an error event against the server at `address`, for a request that is no longer in flight."""
        if server := self.pool.members.server_at(address):
            self.metrics.failures[Failure.ERROR_EVENT] += 1
            self.pool.state.record(server.endpoint, 0.0, ok=False)
            self.pool.health.suspect(server)

    def record_late_response_id(self, address: str, response_id: str) -> None:
        """Note that the server at `address` has stored the response to a request that is no longer in flight."""
        if server := self.pool.members.server_at(address):
            self.pool.state.record_response(server.endpoint, response_id)
