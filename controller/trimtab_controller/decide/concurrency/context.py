"""What the rule knows besides its own state: the policy, the fleet, and the period that has just ended."""

from dataclasses import dataclass

from trimtab_common.policy.schema import Spec
from trimtab_controller.decide.concurrency.bounds import Bounds
from trimtab_controller.model.concurrency_state import Measurement
from trimtab_controller.model.reason import Reason

MIN_FAILURES = 3
"""Fewer failures say nothing about the limit. More would prolong a trial that causes them."""


@dataclass(frozen=True, slots=True)
class LimitInputs:
    """What a tick knows of the fleet. The per-second limiter uses that of the last tick.

    Args:
        ready: the number of serving instances, if known.
        no_growth: why the limit must not rise above the baseline; empty if it may.
        server_errors: the share of the requests that fail according to the servers.
        may_add_replicas: whether an autoscaler can still answer a backlog with more servers.
    """

    ready: int | None
    no_growth: str = ""
    server_errors: float = 0.0
    may_add_replicas: bool = False


@dataclass(frozen=True, slots=True)
class Period:
    """The requests since the last decision.

    Args:
        violation: how they missed the SLO's latency targets, if they did.
        overlap: in how many periods one request shows. A rate window covers several ticks.
    """

    measured: Measurement
    violation: Reason | None = None
    overlap: float = 1.0


@dataclass(frozen=True, slots=True)
class Context:
    """The inputs of one decision on the current `limit`. `now` is in seconds on the deciding loop's clock."""

    spec: Spec
    fleet: LimitInputs
    bounds: Bounds
    limit: int
    period: Period
    now: float

    @property
    def is_adaptive(self) -> bool:
        """Whether the policy asks for the best limit, rather than for the baseline."""
        return self.spec.concurrency is not None and self.spec.concurrency.adaptive

    @property
    def has_target(self) -> bool:
        """Whether a latency target bounds growth: a stated one, or that assumed for an LLM."""
        return self.spec.slo.sets_latency_target or self.spec.is_llm

    def misses_target(self, measured: Measurement) -> bool:
        """Return whether requests missed a latency target that bounds growth."""
        return self.has_target and measured.slo_ratio > 1.0

    def misses_slo(self, measured: Measurement) -> bool:
        """Return whether requests missed a latency target that the policy states."""
        return self.spec.slo.sets_latency_target and measured.slo_ratio > 1.0

    def has_errors(self, measured: Measurement) -> bool:
        """Return whether more attempts failed than the SLO allows, not counting rejected input."""
        return measured.retried >= MIN_FAILURES and measured.retried > self.spec.slo.errors * measured.attempts
