"""Whether an engine can take one more request, by its state. This module is pure.

One rule applies to all requests. The classes of traffic differ only in their limits.
"""

from collections.abc import Sequence
from math import inf

from trimtab.balancer.shared_state import BYTES_PER_TOKEN
from trimtab.contract import Admission
from trimtab_gateway.admission.refusal import first_token_slo_seconds
from trimtab_gateway.admission.sweep import Sweep
from trimtab_gateway.admission.waiter import Gate, Limits, PredictionLimits
from trimtab_gateway.engines.decoding import SMALL_BATCH
from trimtab_gateway.engines.state import EngineState
from trimtab_gateway.pool.server import Engine

NORMAL = Limits(queue=0.3, itl=1.0, slots=1.0, kv_cache=1.0, min_batch=16)
"""Holds a request only if it would miss the SLO in the engine."""
OVERLOAD = Limits(queue=0.15, itl=0.8, slots=1.0, kv_cache=0.95, growth=1.25)
"""An overloaded engine stays at its limits, so these leave a margin for the differences between requests."""
FLOOD = Limits(queue=0.05, itl=0.6, slots=0.9, kv_cache=0.85, growth=1.25, blind_batch=32)
"""Lets other tenants go first. The largest tenant may be ordinary traffic, so these give up little capacity."""
BACKGROUND = Limits(queue=0.05, itl=0.55, slots=0.7, kv_cache=0.8, growth=1.25, blind_batch=16)
"""Leaves room for the other requests that arrive before this one ends."""
THROUGHPUT = Limits(queue=1.0, itl=inf, slots=1.25, kv_cache=inf, burst_bytes=1 << 20)
"""Without a latency to protect, an engine gets enough of a queue never to run dry."""
JOBS = Limits(queue=0.3, itl=inf, slots=1.0, kv_cache=inf, growth=1.25, forbids_queue=True)
"""Jobs fill an engine's batch but not its queue, in which the next interactive request would wait behind them."""
BACKGROUND_JOBS = BACKGROUND._replace(forbids_queue=True)
"""The same beside interactive traffic."""
BURST_CACHE_SHARE = 0.25
"""A burst may fill this part of a KV cache. More evicts its prefixes before the requests that share them can follow."""


def find_shortage(state: EngineState, limits: Limits | PredictionLimits, rules: Admission, now: float) -> Gate | None:
    """Return what an engine lacks for one more request, or None if it has room. An idle engine always has."""
    if isinstance(limits, PredictionLimits):
        return _find_slot_shortage(state, limits, now)
    requests = state.requests
    if requests < 1.0 or (limits is THROUGHPUT and not (state.is_capacity_reported or state.expects_reading)):
        return None
    queue_seconds = limits.queue * first_token_slo_seconds(rules)
    is_prefill_bound = state.reading.waiting and requests < state.capacity.batch.count
    unconfirmed_seconds = 0.0 if is_prefill_bound else _burst_bytes(state, limits) / state.backlog.bytes_per_second
    if state.backlog.seconds(now) > max(queue_seconds, unconfirmed_seconds):
        return Gate.PREFILL_TIME
    if requests >= _largest_batch(state, limits, queue_seconds, rules.inter_token_seconds or inf):
        return Gate.BATCH_SLOTS
    usage = state.grown_kv_usage()
    if usage is not None and usage > limits.kv_cache:
        return Gate.KV_CACHE
    return None


def job_capacity(state: EngineState, stated_slots: float, *, is_prediction: bool, has_foreground: bool) -> float:
    """Return how many jobs an engine can have at present, if it has no other requests."""
    if is_prediction or not state.reports_batch:
        return state.capacity.backlog_slots(stated_slots, has_foreground=has_foreground)
    return _largest_batch(state, JOBS, 0.0, inf)


def _burst_bytes(state: EngineState, limits: Limits) -> float:
    """Return the prompt text that may queue in an engine whose prefill rate is unconfirmed."""
    cache_bytes = BYTES_PER_TOKEN * (state.cache_tokens or inf)
    return min(limits.burst_bytes, BURST_CACHE_SHARE * cache_bytes)


def _find_slot_shortage(state: EngineState, limits: PredictionLimits, now: float) -> Gate | None:
    """Return why an engine cannot take one more prediction, or None if it can."""
    if now < state.capacity.withheld_until:
        return Gate.BATCH_SLOTS
    predictions = state.predictions
    claims = state.capacity.claims
    reserved = state.capacity.reserved(now)
    if limits.forbids_queue:
        # The other gateways' counts lag, and an LLM's batch has slots of its own.
        others = state.requests if limits.has_requests_without_slot and not state.reports_batch else 0.0
        capacity = state.capacity.backlog_slots(limits.slots, has_foreground=limits.has_foreground)
        task_jobs = 0 if limits.counts_tasks else state.tasks.jobs
        if max(state.occupied_slots, others) + task_jobs + reserved >= capacity:
            return Gate.BATCH_SLOTS
    if claims.held + reserved >= limits.slots:
        return Gate.BATCH_SLOTS
    if limits.counts_tasks:
        taken = claims.granted + claims.elsewhere + reserved + state.tasks.taken_slots
        if taken >= state.capacity.task_slots(limits.slots, is_job=limits.forbids_queue):
            return Gate.BATCH_SLOTS
    requests = predictions.in_flight + reserved
    if limits.has_target and requests >= predictions.limit:
        return Gate.BATCH_SLOTS
    occupied = state.occupied_slots + reserved + claims.tasks
    learner = state.capacity.learner
    is_full = limits.uses_inferred_slots and occupied >= learner.load_bound(is_backlog=limits.forbids_queue)
    return Gate.INFERRED_SLOTS if is_full else None


def _largest_batch(state: EngineState, limits: Limits, queue_seconds: float, itl_seconds: float) -> float:
    """Return the requests from which an engine takes no more."""
    if limits.forbids_queue and not state.reports_batch:
        return state.capacity.backlog_slots(inf, has_foreground=limits is BACKGROUND_JOBS)
    if not state.is_capacity_reported:
        # Assumed slots may be too few, so they hold back only the traffic that should leave room anyway.
        return inf if limits.blind_batch == inf else min(limits.blind_batch, state.batch_limit)
    # By Little's law, the engine starts one batch in each service time.
    queued_batches = 0.0 if limits.forbids_queue else queue_seconds / (state.service_seconds or inf)
    by_slots = state.batch_limit * (limits.slots + queued_batches) - 0.5  # rounds to the nearest request
    if state.reading.running is None:
        return by_slots
    by_itl = state.decoding.batch_size_for(limits.itl * itl_seconds)
    by_growth = limits.growth * max(state.reading.running, 1.0) + SMALL_BATCH
    min_batch = limits.min_batch if by_itl >= state.reading.running else SMALL_BATCH
    return min(by_slots, max(min(by_itl, by_growth), min_batch))


class Vacancies:
    """The engines in a sweep's window that have room under each class's limits, computed once for a round."""

    def __init__(self, sweep: Sweep, rules: Admission, now: float) -> None:
        self._sweep = sweep
        self._rules = rules
        self._now = now
        self._known: dict[Limits | PredictionLimits, tuple[list[Engine], Gate]] = {}

    def under(self, limits: Limits | PredictionLimits) -> tuple[Sequence[Engine], Gate]:
        """Return the engines with room, and what the first of the others lacks."""
        if limits not in self._known:
            engines = self._sweep.engines()
            gates = {engine: find_shortage(engine.state, limits, self._rules, self._now) for engine in engines}
            free = [engine for engine, gate in gates.items() if gate is None]
            default = Gate.PREFILL_TIME if isinstance(limits, Limits) else Gate.BATCH_SLOTS
            self._known[limits] = free, next(filter(None, gates.values()), default)
        return self._known[limits]

    def update(self, engine: Engine | None) -> None:
        """Check an engine again, because it has got a request. Search further if it was the last with room."""
        is_exhausted = False
        for limits, (free, _) in self._known.items():
            if engine and engine in free and (gate := find_shortage(engine.state, limits, self._rules, self._now)):
                self._known[limits] = [each for each in free if each is not engine], gate
                is_exhausted |= len(free) == 1
        if is_exhausted and self._sweep.is_partial:
            self._sweep.advance()
            self._known.clear()
