"""Keeps one engine free of yielding prompts that take most of the first-token SLO. This module is pure.

A prefill cannot be interrupted, so the other requests need an engine to move to while it runs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from trimtab_gateway.admission.gates.prefill_time import booked_seconds
from trimtab_gateway.admission.server_windows import PATIENCE_SHARE
from trimtab_gateway.pool.pool import Engine


def keep(
    candidates: Sequence[Engine],
    engines: Sequence[Engine],
    prefill_seconds: Callable[[Engine], float],
    booked_until: Mapping[str, float],
    now: float,
    *,
    slo_seconds: float,
) -> Sequence[Engine]:
    """Drop the candidate that is held in reserve, if a prompt would block it. A single engine is never reserved."""
    margin_seconds = PATIENCE_SHARE * slo_seconds
    available = {engine for engine in engines if booked_seconds(engine, booked_until, now) < margin_seconds}
    if len(engines) == 1 or not available or available.difference(candidates):
        return candidates
    reserve = max(available, key=lambda engine: engine.name)  # all gateways choose the same one
    if prefill_seconds(reserve) < slo_seconds - margin_seconds:
        return candidates
    return [engine for engine in candidates if engine is not reserve]
