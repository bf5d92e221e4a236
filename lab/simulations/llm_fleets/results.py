"""Score the requests of a run."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from lab.mocks.llm.profile import ENGINE, PROFILE
from lab.simulations.llm_fleets.workloads import Turn, Workload

LONG_PROMPT_SLACK = 2.0
"""A long prompt may take this multiple of the prefill time of its new text, since no router could meet the TTFT SLO."""
STALL_SECONDS = 2.0
"""An answer has stalled if it paused for longer than this, which its mean inter-token latency can hide."""
MAX_MEDIAN_LAG_SECONDS = 0.05
"""About two engine steps. More would noticeably idle a server that is sent one prompt at a time."""
MAX_P99_LAG_SECONDS = 0.1 * PROFILE.ttft_slo_seconds


@dataclass
class Outcome:
    """What happened to one turn.

    Args:
        new_tokens: the input that no earlier request contained, which does not depend on the router.
        names_rank: whether the router chose a data-parallel rank.
    """

    at: float
    turn: Turn
    new_tokens: int = 0
    prefill_token_seconds: float = ENGINE.prefill_token_seconds
    engine: int | None = None
    names_rank: bool = False
    cached_tokens: float = 0.0
    ttft_seconds: float = math.inf
    mean_itl_seconds: float = math.inf
    longest_pause_seconds: float = 0.0
    finished_at: float = math.inf
    succeeded: bool = False

    @property
    def within_slo(self) -> bool:
        """A request that was refused or failed is a violation."""
        prefill_seconds = self.new_tokens * self.prefill_token_seconds
        max_ttft_seconds = max(PROFILE.ttft_slo_seconds, LONG_PROMPT_SLACK * prefill_seconds)
        is_fast = self.ttft_seconds <= max_ttft_seconds and self.mean_itl_seconds <= PROFILE.itl_slo_seconds
        return self.succeeded and is_fast


@dataclass(frozen=True)
class RunResult:
    """The figures of one run after its warm-up, in simulated time. Only `failed` includes the warm-up.

    Args:
        attainment: the share of the requests that met the SLO.
        busiest_share: the largest share of the requests that one engine served.
        named_rank_share: the share of the requests for which the router chose a rank.
        failed: requests that were refused or not answered.
        lag_p50_seconds: the time from a server's first token until the client had it, on the real clock.
        speedup: the simulated seconds per real second that were reached.
        stalled_share: the share of the answers that paused for over `STALL_SECONDS`.
    """

    offered_rps: float
    goodput_rps: float
    attainment: float
    hit_rate: float
    mean_ttft_seconds: float
    busiest_share: float
    named_rank_share: float
    failed: int
    lag_p50_seconds: float
    lag_p99_seconds: float
    speedup: float
    stalled_share: float
    longest_pause_seconds: float

    @property
    def is_distorted(self) -> bool:
        """Whether the machine was too slow for the real clock."""
        return self.lag_p50_seconds > MAX_MEDIAN_LAG_SECONDS or self.lag_p99_seconds > MAX_P99_LAG_SECONDS


def summarize(workload: Workload, outcomes: Sequence[Outcome], lags: Sequence[float], speedup: float) -> RunResult:
    """Compute a run's figures."""
    start_at = workload.warm_up_seconds
    seconds = workload.seconds - start_at
    measured = [outcome for outcome in outcomes if outcome.at >= start_at]
    served = [outcome for outcome in measured if outcome.succeeded]
    by_engine = Counter(outcome.engine for outcome in served)
    return RunResult(
        offered_rps=len(measured) / seconds,
        goodput_rps=sum(outcome.within_slo for outcome in measured) / seconds,
        attainment=_mean(outcome.within_slo for outcome in measured),
        hit_rate=sum(o.cached_tokens for o in served) / max(sum(o.turn.input_tokens for o in served), 1),
        mean_ttft_seconds=_mean(outcome.ttft_seconds for outcome in served),
        busiest_share=max(by_engine.values(), default=0) / max(len(served), 1),
        named_rank_share=_mean(outcome.names_rank for outcome in served),
        failed=sum(not outcome.succeeded for outcome in outcomes),
        lag_p50_seconds=_quantile(lags, 0.5),
        lag_p99_seconds=_quantile(lags, 0.99),
        speedup=speedup,
        stalled_share=_mean(outcome.longest_pause_seconds > STALL_SECONDS for outcome in served),
        longest_pause_seconds=max((outcome.longest_pause_seconds for outcome in served), default=0.0),
    )


def _mean(values: Iterable[float]) -> float:
    listed = list(values)
    return sum(listed) / max(len(listed), 1)


def _quantile(values: Sequence[float], share: float) -> float:
    return sorted(values)[int(share * len(values))] if values else 0.0
