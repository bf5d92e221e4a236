"""One request's passage through admission, from its arrival until its response ends."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum
from math import inf
from typing import NamedTuple, Protocol

from trimtab.balancer.prompt import Prompt
from trimtab.contract import Admission
from trimtab_gateway.admission.counters import AdmissionCounters, Refusal
from trimtab_gateway.admission.tenants import WORK_PER_REQUEST_BYTES, Tenant
from trimtab_gateway.combining.part import Part
from trimtab_gateway.combining.response import Share
from trimtab_gateway.engines.decoding import SMALL_BATCH
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.request.headers import Request
from trimtab_gateway.request.traffic import (
    TrafficClass,
)


class YieldReason(StrEnum):
    """The reasons why a request may use only spare capacity."""

    LOW_PRIORITY = "low_priority"
    FLOOD = "flood"


class Need(Enum):
    """What a request waits for."""

    NOTHING = "nothing"
    ROOM = "room in an engine"
    ROOM_AND_SLOT = "that, and a slot of the concurrency limit"
    SLOT = "only a slot; for a prediction, one on a certain server"
    LEARNED_SLOT = "a slot on a certain server, whose refusals show how many it has"


class Gate(StrEnum):
    """What an engine lacks for a request."""

    PREFILL_TIME = "prefill_time"
    BATCH_SLOTS = "batch_slots"
    KV_CACHE = "kv_cache"
    WORKING_SET = "working_set"
    INFERRED_SLOTS = "inferred_slots"
    LOADED_MODEL = "loaded_model"


class HeldRequest(Protocol):
    """The proxy's side of a request that can wait in the hold queue."""

    def on_cold_start_over(self) -> None:
        """Continue, now that the service has a server."""

    def on_admitted(self, result: str | Share) -> None:
        """Route the request to this engine, or to any if it is empty, or answer it with its share of a call."""

    def on_refused(self, reason: Refusal, retry_after_seconds: int) -> None:
        """Answer the request with an error."""


class Limits(NamedTuple):
    """How far a request may fill an engine.

    Attributes:
        queue: the wait in the engine, as a share of the TTFT target.
        itl: the inter-token latency, as a share of its target.
        slots: the batch, as a share of the largest one that the engine can run.
        kv_cache: the usage of the KV cache, once the running answers have grown.
        growth: the batch, relative to that of the last reading.
        blind_batch: the batch on a server that reports neither its queue nor its slots.
        burst_bytes: the backlog that is allowed until requests queue for prefills, which shows the real rate.
        min_batch: the batch that is allowed while the ITL is met, so that the engine can show a higher throughput.
        forbids_queue: whether no request may wait in the engine for a slot.
    """

    queue: float
    itl: float
    slots: float
    kv_cache: float
    growth: float = inf
    blind_batch: float = inf
    burst_bytes: int = 0
    min_batch: int = SMALL_BATCH
    forbids_queue: bool = False


class PredictionLimits(NamedTuple):
    """How many predictions an engine may have.

    Attributes:
        slots: the stated slots, for all gateways together; infinity if there are none.
        has_target: whether it is limited to the requests that can meet the latency target.
        uses_inferred_slots: whether the request would rather wait in the gateway than in a server's queue.
        forbids_queue: whether all requests on the engine count, and its window stands in for stated slots.
        has_requests_without_slot: whether other gateways may have requests there that Redis does not count.
        has_foreground: whether a backlog shares the engine with interactive requests.
        counts_tasks: whether the tasks that the engine has accepted take its slots.
    """

    slots: float
    has_target: bool
    uses_inferred_slots: bool
    forbids_queue: bool = False
    has_requests_without_slot: bool = False
    has_foreground: bool = False
    counts_tasks: bool = False


class Room(NamedTuple):
    """The engines that can take a request, and the reason why the others cannot.

    Attributes:
        gate: what those lack; None if the request waits for nothing but a slot.
        is_flooding: whether the stricter limits of a flooding tenant apply.
        waits_for_prefill: whether it was last held back by the pool of its `remote_prefill` alone.
        prefill_engine: the engine in that pool, if one has been chosen.
    """

    engines: Sequence[Engine] = ()
    gate: Gate | None = None
    is_flooding: bool = False
    waits_for_prefill: bool = False
    prefill_engine: Engine | None = None


class Session(NamedTuple):
    """How a request relates to the sessions in the caches.

    Attributes:
        is_running: whether it continues one of them.
        cache_share: the share of a cache into which its prompt and the working set must fit; None if any will do.
    """

    is_running: bool = False
    cache_share: float | None = None


class RemotePrefill(Protocol):
    """A second pool in which a request may need room.

    Attributes:
        counters: those of that pool's service.
    """

    counters: AdmissionCounters

    def narrow(self, room: Room, waiter: Waiter, limits: Limits, rules: Admission, now: float) -> Room:
        """Return the part of the room that the request may use. This must be cheap."""

    def with_source(self, room: Room, waiter: Waiter, limits: Limits, rules: Admission, now: float) -> Room:
        """Return that part, with the request's engine in that pool. It is empty if the request must wait."""


class Permit(NamedTuple):
    """When a request was admitted, and the work that its tenant has in flight for it.

    Attributes:
        engine: the one of whose stated slots it holds one, if any.
    """

    granted_at: float
    work: int
    engine: Engine | None = None


@dataclass(slots=True, eq=False)
class Waiter:
    """A request's state in admission. Times are monotonic.

    Attributes:
        is_counted: whether it is an inference request, and the policy had admission control when it arrived.
        traffic: its class, by its origin and its priority.
        has_slo: whether the user has stated an SLO that applies to it.
        is_prediction: whether it is inference other than an LLM's generation.
        is_decided: whether it has been admitted or refused, or has left.
        is_requeued: whether it was admitted before, and the server of its combined call is gone.
        had_cold_start: whether it has waited for a cold start, and so keeps that longer deadline.
        slack_seconds: how long it can wait and still meet the SLO.
        slot_rank: a time that orders the claims for slots at all gateways.
        uncached_bytes: the part of its prompt that its best engine has to process.
        room: the result of its last search for an engine.
        searches_at: when it may search again.
        engine: the one to which it was admitted, if admission chose it.
        endpoint: the server that it has been sent to; empty before that.
        part: its inputs, while it may join a combined call.
    """

    held: HeldRequest
    request: Request
    arrived_at: float
    tenant: Tenant
    priority: int
    is_counted: bool
    traffic: TrafficClass
    has_slo: bool
    is_prediction: bool = False
    is_decided: bool = False
    is_requeued: bool = False
    had_cold_start: bool = False
    need: Need = Need.NOTHING
    bypasses_limit: bool = False  # the concurrency limit applies only to the service's jobs and workers
    prompt: Prompt | None = None
    deadline: float = inf
    slack_seconds: float = inf
    slot_rank: float = 0.0
    has_slot: bool = False
    uncached_bytes: int = 0
    session: Session = Session()  # noqa: RUF009 - immutable
    room: Room = Room()  # noqa: RUF009 - immutable
    searches_at: float = -inf
    engine: Engine | None = None
    endpoint: str = ""
    permit: Permit | None = None
    remote_prefill: RemotePrefill | None = None
    part: Part | None = None

    @property
    def holds_limit_slot(self) -> bool:
        """Whether the gateway holds a slot of the concurrency limit for it. With a lease, its worker does."""
        return self.has_slot and self.takes_limit

    @property
    def takes_limit(self) -> bool:
        """Whether its slot counts towards the concurrency limit."""
        return self.traffic.takes_limit and not self.bypasses_limit

    @property
    def gate(self) -> Gate | None:
        """What it last lacked; None if it waits only for a slot."""
        return self.room.gate

    @property
    def yield_reason(self) -> YieldReason | None:
        """Why it may use only spare capacity; None if it may use all."""
        if self.traffic.yields:
            return YieldReason.LOW_PRIORITY
        return YieldReason.FLOOD if self.room.is_flooding else None

    @property
    def prompt_bytes(self) -> int:
        """The size of its prompt, or else of its body."""
        return self.request.body_bytes if self.prompt is None else self.prompt.size_bytes

    @property
    def is_stream(self) -> bool:
        """Whether it is a generation whose client sees the first token."""
        return self.need is Need.ROOM and self.request.is_streaming and not self.is_prediction

    @property
    def work(self) -> int:
        """What it counts for in its tenant's share."""
        return self.uncached_bytes + WORK_PER_REQUEST_BYTES

    @property
    def uncached_share(self) -> float:
        """The uncached part of its prompt, from 0 to 1."""
        return 1.0 if self.prompt is None else self.uncached_bytes / max(self.prompt.size_bytes, 1)

    def uncached_bytes_on(self, engine: Engine) -> int:
        """Return the part of its prompt that an engine would have to process."""
        if self.prompt is None:
            return self.request.body_bytes
        return self.prompt.size_bytes - engine.pool.state.cached_bytes(engine.stats, self.prompt)
