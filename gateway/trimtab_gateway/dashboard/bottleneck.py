"""Names the resource that limits an LLM service. This module is pure, and affects neither routing nor admission."""

from collections import Counter
from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

from trimtab_gateway.admission.waiter import Gate
from trimtab_gateway.engines.reading import EngineReading

FULL_KV_USAGE = 0.85
"""From this usage on, a queue is blamed on the KV cache. More would miss a cache that long prompts cannot fill up."""
HEAVY_PREFILL_TOKENS = 512
"""With this many input tokens, a step is taken to be mostly prefill. Fewer cost little beside reading the weights."""
NEAR_ITL_TARGET = 0.5
"""Admission control keeps the ITL between this part of its target and the whole, depending on the class of traffic."""
DEFAULT_ITL_SECONDS = 0.1
"""The ITL above which output counts as slow if no target is stated."""


class Bottleneck(StrEnum):
    """What limits an engine or a service."""

    PREFILL = "prefill"
    DECODE = "decode"
    CACHE = "cache"
    SLOTS = "slots"
    MODELS = "models"
    NONE = "none"
    UNKNOWN = "unknown"


class EngineLoad(NamedTuple):
    """One engine's present state, and its means over the last few seconds."""

    state: EngineReading
    itl_seconds: float | None
    prefill_tokens_per_step: float


class Diagnosis(NamedTuple):
    """A service's bottleneck, and a sentence about it."""

    kind: Bottleneck
    text: str


_SENTENCES = {
    Bottleneck.PREFILL: "Prefill is the bottleneck on {engines}: processing prompts delays other requests.",
    Bottleneck.DECODE: "Decode is the bottleneck on {engines}: the inter-token latency leaves no room in the batch.",
    Bottleneck.CACHE: "The KV cache is the bottleneck on {engines}: requests wait for room in it.",
    Bottleneck.SLOTS: "Slots are the bottleneck on {engines}: requests wait for running ones to end.",
    Bottleneck.UNKNOWN: "The bottleneck is unknown: the queue is not reported by {engines}.",
}


def diagnose(engines: Sequence[EngineLoad], held: Counter[Gate | None], itl_target_seconds: float | None) -> Diagnosis:
    """Return the bottleneck that most engines have.

    Args:
        engines: those that are up.
        held: the requests in the gateway's queue, by what they wait for. None stands for the concurrency limit.
    """
    if not engines:
        return Diagnosis(Bottleneck.UNKNOWN, "No server is available.")
    gate = max(held, key=held.__getitem__, default=None)
    if held and gate is None:
        return Diagnosis(Bottleneck.SLOTS, "Slots are the bottleneck: requests wait for the concurrency limit.")
    if gate is Gate.LOADED_MODEL:
        return Diagnosis(
            Bottleneck.MODELS, "Model loads are the bottleneck: requests wait for a server with their model."
        )
    counts = Counter(_find_bottleneck(engine, gate, itl_target_seconds or DEFAULT_ITL_SECONDS) for engine in engines)
    del counts[Bottleneck.NONE]
    if not counts:
        return Diagnosis(Bottleneck.NONE, "No bottleneck: no request waits for an engine.")
    kind = max(counts, key=lambda each: (each is not Bottleneck.UNKNOWN, counts[each]))
    affected = f"{counts[kind]} of {len(engines)} engines" if len(engines) > 1 else "the only engine"
    return Diagnosis(kind, _SENTENCES[kind].format(engines=affected))


def _find_bottleneck(engine: EngineLoad, gate: Gate | None, itl_target_seconds: float) -> Bottleneck:
    """Return the first cause that explains an engine's queue or its slow output."""
    state = engine.state
    running = state.running or 0.0
    itl_ratio = (engine.itl_seconds or 0.0) / itl_target_seconds if running else 0.0
    has_queue = gate is not None or (state.waiting or 0.0) >= 1.0
    if not has_queue and itl_ratio <= 1.0:
        return Bottleneck.UNKNOWN if state.waiting is None else Bottleneck.NONE
    # Slow steps also fill the slots, so they come first.
    causes = (
        (Bottleneck.CACHE, gate in (Gate.KV_CACHE, Gate.WORKING_SET)),
        (Bottleneck.CACHE, has_queue and (state.kv_usage or 0.0) >= FULL_KV_USAGE),
        (Bottleneck.PREFILL, engine.prefill_tokens_per_step >= HEAVY_PREFILL_TOKENS),
        (Bottleneck.DECODE, itl_ratio > 1.0),
        (Bottleneck.SLOTS, state.slots is not None and running >= state.slots - 1.0),  # one may be changing hands
        (Bottleneck.DECODE, gate is Gate.BATCH_SLOTS and itl_ratio >= NEAR_ITL_TARGET),
        (Bottleneck.SLOTS, gate is Gate.BATCH_SLOTS),
    )
    return next((kind for kind, applies in causes if applies), Bottleneck.PREFILL)
