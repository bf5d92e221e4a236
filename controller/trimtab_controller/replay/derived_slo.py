"""Derivation of latency targets from a service's whole history, for a service without a policy."""

from math import isfinite

from trimtab_controller.model.metric_history import Column, MetricHistory
from trimtab_controller.replay.capacity_fit import SUSTAINED_MINUTES

BASELINE_QUANTILE = 0.25
"""The quantile of the per-minute latencies that stands for a healthy fleet. A higher one could be an overloaded one."""
ALLOWED_SLOWDOWN = 3.0
"""The target as a multiple of that latency. Lower would count a busy but healthy fleet as violating it."""
ALLOWED_TOKEN_SLOWDOWN = 1.5
"""The least ITL target, as a multiple of the quantile of all tokens. The controller judges by that, and with uneven
tokens it would otherwise never see the target met. Higher would loosen the target of ordinary servers too."""


def derive_latency_targets(past: MetricHistory) -> dict[str, float]:
    """Return targets in seconds for TTFT and ITL, or else for end-to-end latency; empty without any latency data."""
    latency_column = Column.QUANTILE if past.known(Column.QUANTILE) else Column.MEAN
    for columns in ({"ttft": Column.TTFT, "itl": Column.PACE}, {"latency": latency_column}):
        baselines = {objective: _baseline_seconds(past, column) for objective, column in columns.items()}
        targets = {name: ALLOWED_SLOWDOWN * seconds for name, seconds in baselines.items() if seconds is not None}
        if "itl" in targets and (token_seconds := _baseline_seconds(past, Column.ITL)) is not None:
            targets["itl"] = max(targets["itl"], ALLOWED_TOKEN_SLOWDOWN * token_seconds)
        if targets:
            return {name: float(f"{seconds:.2g}") for name, seconds in targets.items()}
    return {}


def _baseline_seconds(past: MetricHistory, column: Column) -> float | None:
    """Return the latency of a healthy minute, from the minutes without queued requests if there are enough."""
    minutes = zip(past.column(column), past.column(Column.WAITING), strict=True)
    measured = [(seconds, waiting) for seconds, waiting in minutes if isfinite(seconds) and seconds > 0.0]
    unqueued = [seconds for seconds, waiting in measured if not waiting > 0.0]
    latencies = sorted(unqueued if len(unqueued) >= SUSTAINED_MINUTES else (seconds for seconds, _ in measured))
    return latencies[int(BASELINE_QUANTILE * len(latencies))] if latencies else None
