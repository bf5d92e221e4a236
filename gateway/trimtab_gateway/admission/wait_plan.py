"""How long a request may wait, and where it stands among the claims for slots. This module is pure."""

from math import inf

from trimtab.contract import Admission
from trimtab_gateway.admission.refusal import allowed_wait_seconds, longest_wait_seconds, slack_seconds
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.engines.predictions import TARGET_SHARE
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine

MAX_WAIT_SECONDS = 3500.0
"""Upper limit of the hold time, because Envoy's message timeout cannot exceed one hour."""


def expected_server_seconds(
    waiter: Waiter, home: Engine | None, pool: Pool, rules: Admission, *, mean_seconds: float, now: float
) -> float:
    """Return the part of a request's SLO that its server will take, given the mean response time."""
    if waiter.is_prediction and (target := rules.latency_target_seconds):
        # The mean still includes the queues that saturated servers had before they were limited.
        is_limited = any(engine.state.predictions.limit < inf for engine in pool.health.serving_engines())
        if is_limited:
            return TARGET_SHARE * target
    if waiter.is_stream and home is not None:
        return home.prefill_seconds(waiter.uncached_bytes, now, may_guess=False)
    return mean_seconds if rules.response_seconds else 0.0


def plan_wait(
    waiter: Waiter, rules: Admission, server_seconds: float, cold_start_seconds: float, *, is_flooding: bool
) -> None:
    """Set a request's slack, its deadline and its rank."""
    waiter.slot_rank = waiter.arrived_at + MAX_WAIT_SECONDS * waiter.traffic.order
    if not waiter.traffic.has_caller:  # a refusal would only bring it back
        waiter.deadline = waiter.arrived_at + MAX_WAIT_SECONDS
        return
    waiter.slack_seconds = slack_seconds(waiter, rules, server_seconds)
    wait_seconds = allowed_wait_seconds(waiter, rules)
    if waiter.had_cold_start:
        wait_seconds = max(wait_seconds, cold_start_seconds)
    waiter.deadline = waiter.arrived_at + min(wait_seconds, MAX_WAIT_SECONDS)
    # The head start is bounded, so every request eventually outranks all new ones.
    priority = waiter.priority - is_flooding
    head_start_seconds = longest_wait_seconds(waiter, rules) / 2 * priority / (abs(priority) + 1)
    waiter.slot_rank -= head_start_seconds
