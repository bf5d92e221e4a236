"""One request that may be split, from its admission until its decode server has started it."""

from dataclasses import replace
from http import HTTPStatus
from math import inf

from trimtab.balancer.prompt import BLOCK_GROWTH_DIVISOR, Prompt
from trimtab.contract import Admission
from trimtab_gateway.admission.waiter import Limits, Room, Waiter
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.prefill.link import Outcome, PrefillLink, Transfer
from trimtab_gateway.request.headers import Request
from trimtab_gateway.scheduling.assignment import Assignment
from trimtab_gateway.scheduling.context import Prompts, detour_limit

DEFAULT_MIN_BYTES = 2048
"""Less uncached text, about 500 tokens, delays a decode server's batch by less than a transfer would cost."""
MIN_TIMEOUT_SECONDS = 20.0
TIMEOUT_FACTOR = 4.0
"""A prefill may take that long, plus this multiple of its estimate. A timeout makes the decode server repeat it."""
NO_BLOCKS_STATUS = 501
"""What `prefill.lua` reports for a successful response without transfer parameters."""


class Split:
    """Implements admission's `RemotePrefill`, and follows the prefill. Times are monotonic.

    Args:
        prompt: as the prefill service hashes it.
        min_bytes: the text that the decode engine must lack; None for the default.

    Attributes:
        assignment: the request on its prefill engine, once it has one.
    """

    def __init__(self, link: PrefillLink, request: Request, prompt: Prompt | None, min_bytes: int | None) -> None:
        self._link = link
        self._prompt = prompt
        self._min_bytes = DEFAULT_MIN_BYTES if min_bytes is None else min_bytes
        self._shows_start = request.is_streaming and not request.may_withhold_output
        # The proxy's subset concerns only the decode server, and the end of a prefill is always seen.
        self._request = replace(request, subset=None, pool_ips=None, awaits_first_token=True, may_withhold_output=False)
        self._transfer: Transfer | None = None
        self.assignment: Assignment | None = None
        self.counters = link.hold_queue.counters

    # Admission

    def narrow(self, room: Room, waiter: Waiter, limits: Limits, rules: Admission, now: float) -> Room:
        """Return the decode engines that can take the request, or none if the prefill engines are full."""
        remote = self._link.room_under(limits, rules, now)
        if not (remote.sources and self._pays(waiter.prompt_bytes, waiter.uncached_bytes)):
            return room._replace(waits_for_prefill=False)
        if remote.full_targets:
            room = room._replace(engines=[engine for engine in room.engines if engine not in remote.full_targets])
        if room.engines and remote.free_sources:
            return room
        return room._replace(engines=(), waits_for_prefill=bool(room.engines))

    def with_source(self, room: Room, waiter: Waiter, limits: Limits, rules: Admission, now: float) -> Room:
        """Add a prefill engine with room. Return no room if the request should wait for the one with its prefix."""
        room = self.narrow(room, waiter, limits, rules, now)
        remote = self._link.room_under(limits, rules, now)
        if not (room.engines and remote.free_sources and self._pays(waiter.prompt_bytes, waiter.uncached_bytes)):
            return room
        scheduler = self._link.scheduler
        home = scheduler.choose(self._request, self._prompt, remote.sources)
        if home is None or home in remote.free_sources:
            return room._replace(prefill_engine=home)
        other = scheduler.choose(self._request, self._prompt, [e for e in remote.sources if e in remote.free_sources])
        if other is not None and self._is_worth_detour(other, home, now - waiter.arrived_at, now):
            return room._replace(prefill_engine=other)
        return room._replace(engines=(), waits_for_prefill=True)

    def _is_worth_detour(self, other: Engine, home: Engine, waited_seconds: float, now: float) -> bool:
        """Return whether the wait for a prefix has cost more than computing it on another prefill engine."""
        extra_bytes = self._uncached_bytes(other) - detour_limit(self._uncached_bytes(home))
        return other.prefill_seconds(extra_bytes, now) <= waited_seconds

    def _uncached_bytes(self, source: Engine) -> int:
        """Return the part of the prompt that a prefill engine lacks."""
        if self._prompt is None:
            return self._request.body_bytes
        return self._prompt.size_bytes - source.pool.state.cached_bytes(source.stats, self._prompt)

    def _pays(self, prompt_bytes: int, uncached_bytes: int) -> bool:
        """Return whether a decode engine lacks enough text. It may have most of the block after the indexed ones."""
        return max(uncached_bytes - (prompt_bytes - uncached_bytes) // BLOCK_GROWTH_DIVISOR, 0) >= self._min_bytes

    # The prefill

    def start(self, decode: Assignment, waiter: Waiter, now: float) -> Assignment | None:
        """Count the request on a prefill engine, unless its decode engine is to do all the work."""
        link = self._link
        if not self._pays(*decode.prompt_and_uncached_bytes):
            link.outcomes[Outcome.NOT_NEEDED] += 1
            return None
        sources = link.sources(now)
        source = waiter.room.prefill_engine
        if source not in sources:
            source = link.scheduler.choose(self._request, self._prompt, sources)
        prompts: Prompts = {} if self._prompt is None else {link.pool: self._prompt}
        self.assignment = link.scheduler.assign(self._request, prompts, endpoint=source.name) if source else None
        if self.assignment is None:
            link.outcomes[Outcome.UNAVAILABLE] += 1
            link.warn("no prefill server is up", now)
            if link.pool.members.is_asleep:
                link.hold_queue.cold_start.request(now)
            return None
        _, uncached_bytes = self.assignment.prompt_and_uncached_bytes
        self._transfer = Transfer(self.assignment.engine, decode.engine, uncached_bytes)
        link.add(self._transfer)
        decode.skip_prefill()
        self.counters.arrived += not (waiter.traffic.yields or waiter.request.is_retry)
        self.counters.count_admission(now - waiter.arrived_at, uncached_bytes, is_low_priority=waiter.traffic.yields)
        link.hold_queue.on_change(False)
        link.on_request()
        return self.assignment

    @property
    def is_prefilling(self) -> bool:
        """Whether the prefill engine has the request."""
        return self._transfer is not None and self._transfer.prefilled_at == inf

    def expected_seconds(self, now: float) -> float:
        """Estimate how long the prefill will take, with its wait in the engine."""
        if (transfer := self._transfer) is None:
            return 0.0
        source = transfer.source
        return max(source.prefill_seconds(transfer.uncached_bytes, now), source.state.backlog.seconds(now))

    def timeout_seconds(self, now: float) -> float:
        """Return how long the proxy should wait for the prefill."""
        return MIN_TIMEOUT_SECONDS + TIMEOUT_FACTOR * self.expected_seconds(now)

    def on_prefilled(self, status: int, now: float) -> None:
        """Record the prefill server's status. A stream's transfer counts until `finish`; no other shows its start."""
        if not (self.is_prefilling and self._transfer and self.assignment):
            return
        succeeded = status == HTTPStatus.OK
        self._transfer.prefilled_at = now
        self._link.timed_out.discard(self._transfer.source)
        if status == HTTPStatus.GATEWAY_TIMEOUT:
            self._link.timed_out.add(self._transfer.source)
        self._link.add(self._transfer)
        self.assignment.on_response(status, "", 1)
        if succeeded:
            self._link.record_success(now)
            self.assignment.on_first_token()
        elif status == NO_BLOCKS_STATUS:
            self._link.warn(f"{self._transfer.source.name} is stopping, or lacks --kv-transfer-config", now)
        elif status != HTTPStatus.BAD_REQUEST:
            self._link.warn(f"the prefill on {self._transfer.source.name} failed with status {status}", now)
        self.assignment.finish()
        if not (succeeded and self._shows_start):
            self.finish()

    def finish(self) -> None:
        """Stop following the request, because its decode engine has started it, or it has ended."""
        if self.is_prefilling and self.assignment:
            self.assignment.finish()
        if self._transfer is not None:
            self._link.remove(self._transfer)
            self._transfer = None
