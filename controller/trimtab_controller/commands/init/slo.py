"""Suggest a first SLO for a discovered service, from the last hour's latencies or else from defaults."""

import math
from typing import NamedTuple, TypeGuard

from trimtab_common.policy.roles import Role
from trimtab_common.signals import LATENCY, SIGNALS_BY_OBJECTIVE, Signal
from trimtab_controller.commands.init.discovery import DiscoveredService

SLO_STEPS_MILLISECONDS = tuple(
    step * scale for scale in (1, 10, 100, 1000, 10_000) for step in (10, 12, 15, 20, 25, 30, 40, 50, 60, 80)
)
"""The round values from which a target is chosen. Rounding up to the next one adds at most a third."""
MAX_SLO_MILLISECONDS = 600_000
P95_HEADROOM_FACTOR = 1.5
"""How far a target is above the measured p95. With less, ordinary variation would violate it."""
MEAN_HEADROOM_FACTOR = 3.0
"""The same for a measured mean. It is the p95 of exponentially distributed latencies."""
DEFAULT_TOKEN_SECONDS = {Signal.TTFT: 2.0, Signal.ITL: 0.1}
"""An LLM's targets until it has had requests. They suit interactive chat."""
MIN_TOKEN_SECONDS = {Signal.TTFT: 1.0, Signal.ITL: 0.05}
"""An LLM's lowest targets. A few short prompts on an idle server are much faster than any real load, and admission
control would refuse requests to keep that speed.
"""
DEFAULT_LLM_LATENCY_SECONDS = 20.0
"""For an LLM server that exports no token latencies, and so has only the time of a whole response."""
_NO_REQUESTS = "there were no requests in the last hour"


class SuggestedSlo(NamedTuple):
    """Latency targets in seconds, and what they are based on. `targets` is empty if none can be suggested."""

    targets: dict[Signal, float]
    basis: str


def suggest_slo(service: DiscoveredService) -> SuggestedSlo:
    """Suggest token targets for an LLM, whose end-to-end latency depends on its output, and else a latency target."""
    preset = service.target.preset
    relevant = (Signal.TTFT,) if service.role is Role.PREFILL else DEFAULT_TOKEN_SECONDS
    token_signals = [signal for signal in relevant if signal in preset.queries]
    # Servers that have answered requests without a first token do not generate text, or do not measure it.
    lacks_tokens = _is_measured(service.p95_seconds) and not service.tokens
    is_llm = preset.llm or bool(service.tokens)
    if is_llm and token_signals and not lacks_tokens:
        return _suggest_token_targets(service, token_signals)
    if preset.queries.keys().isdisjoint(SIGNALS_BY_OBJECTIVE[LATENCY]):
        return SuggestedSlo({}, f"the preset {preset.name} measures no latency")
    return _suggest_latency_target(service)


def _suggest_token_targets(service: DiscoveredService, signals: list[Signal]) -> SuggestedSlo:
    """Suggest a target for each of these token latencies, with the default for one that has no measurement."""
    targets = {signal: DEFAULT_TOKEN_SECONDS[signal] for signal in signals}
    if not service.tokens:
        return SuggestedSlo(targets, "defaults for chat, since no token latency was measured in the last hour")
    for signal, seconds in service.tokens.items():
        targets[signal] = max(_round_up(P95_HEADROOM_FACTOR * seconds), MIN_TOKEN_SECONDS[signal])
    measured = " and ".join(f"{signal} {seconds:.2g} s" for signal, seconds in service.tokens.items())
    return SuggestedSlo(targets, f"95 % took up to {measured} in the last hour")


def _suggest_latency_target(service: DiscoveredService) -> SuggestedSlo:
    """Suggest an end-to-end target from the p95 latency, or from the mean if the servers export no quantiles."""
    # A quantile below the mean comes from a histogram that ends too early, or that probes dominate.
    mean_seconds = service.mean_seconds if _is_measured(service.mean_seconds) else 0.0
    if _is_measured(service.p95_seconds) and service.p95_seconds >= mean_seconds:
        seconds = _round_up(P95_HEADROOM_FACTOR * service.p95_seconds)
        basis = f"95 % took up to {service.p95_seconds:.2g} s in the last hour"
    elif _is_measured(service.mean_seconds):
        seconds = _round_up(MEAN_HEADROOM_FACTOR * service.mean_seconds)
        basis = f"the mean was {float(f'{mean_seconds:.2g}'):g} s in the last hour"
    else:
        has_series = service.p95_seconds is not None or service.mean_seconds is not None
        basis = _NO_REQUESTS if has_series else "its latency is not measured"
        if service.target.preset.llm:
            return SuggestedSlo({Signal.LATENCY: DEFAULT_LLM_LATENCY_SECONDS}, basis)
        # Other models take from milliseconds to minutes, and a target that is too low would add replicas.
        return SuggestedSlo({}, basis)
    if seconds < round(P95_HEADROOM_FACTOR * mean_seconds, 6):  # beyond the round values
        seconds = 60.0 * math.ceil(MEAN_HEADROOM_FACTOR * mean_seconds / 60.0)
    return SuggestedSlo({Signal.LATENCY: seconds}, basis)


def _is_measured(seconds: float | None) -> TypeGuard[float]:
    """Return whether a latency is known: it has a series, and there were requests."""
    return seconds is not None and not math.isnan(seconds)


def _round_up(seconds: float) -> float:
    """Return the smallest round target that is at least `seconds`, up to 600 s."""
    milliseconds = min(round(1000 * seconds, 6), MAX_SLO_MILLISECONDS)  # 1.5 * 0.1 is slightly above 0.15
    return next(step for step in SLO_STEPS_MILLISECONDS if step >= milliseconds) / 1000
