"""Summarise pairs of rounds, and decide whether the sides differ. This module is pure."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, stdev
from typing import NamedTuple

from trimtab_gateway.commands.compare.responses import Result

FALSE_VERDICT_RATE = 0.02
"""The share of runs in which any row calls equal sides different. Less needs more rounds to find a difference."""
MIN_PAIRS = 3
"""With fewer, the spread between rounds is unknown."""
MIN_DIFFERENCE = 0.02
"""A smaller relative difference in latency gets no verdict, however steady it is."""
UNCLEAR = "no clear difference"


class Round(NamedTuple):
    """The results of one side's round, and its duration."""

    results: list[Result]
    seconds: float


class Pair(NamedTuple):
    """Two consecutive rounds with equal work."""

    trimtab: Round
    direct: Round


@dataclass(frozen=True, kw_only=True)
class Summary:
    """One side's figures. Times, throughput and tokens are those of successful requests."""

    requests: int
    failures: int
    failure_reasons: dict[str, int]
    mean_latency_seconds: float | None
    p95_latency_seconds: float | None
    mean_ttft_seconds: float | None
    requests_per_second: float
    cached_token_share: float | None


@dataclass(frozen=True, kw_only=True)
class Row:
    """One workload's outcome. The verdict is about Trimtab's mean latency."""

    workload: str
    rounds: int
    verdict: str
    more_failures: str | None
    """The side that has clearly more failures, if any."""
    trimtab: Summary
    direct: Summary


def judge(workload: str, pairs: Sequence[Pair], *, row_count: int) -> Row:
    """Return a workload's row. The `row_count` rows of a run share one allowance of false verdicts."""
    trimtab = summarise([pair.trimtab for pair in pairs])
    direct = summarise([pair.direct for pair in pairs])
    more_failures = None
    excess = trimtab.failures - direct.failures
    if excess and abs(excess) >= 2 * math.sqrt(trimtab.failures + direct.failures):  # two standard deviations
        more_failures = "trimtab" if excess > 0 else "direct"
    means = [[summarise([side]).mean_latency_seconds for side in pair] for pair in pairs]
    log_ratios = [math.log(ours / theirs) for ours, theirs in means if ours and theirs]
    verdict = UNCLEAR
    if len(log_ratios) >= MIN_PAIRS and compute_p_value(log_ratios) < FALSE_VERDICT_RATE / row_count:
        if fmean(log_ratios) < -MIN_DIFFERENCE and more_failures != "trimtab":
            verdict = "faster"
        elif fmean(log_ratios) > MIN_DIFFERENCE and more_failures != "direct":
            verdict = "slower"
    return Row(
        workload=workload,
        rounds=len(pairs),
        verdict=verdict,
        more_failures=more_failures,
        trimtab=trimtab,
        direct=direct,
    )


def summarise(rounds: Sequence[Round]) -> Summary:
    """Pool the requests of some rounds."""
    results = [result for each in rounds for result in each.results]
    served = [result for result in results if not result.failure]
    latencies = sorted(result.latency_seconds for result in served)
    ttfts = [result.ttft_seconds for result in served if result.ttft_seconds is not None]
    cached = [result.cached_tokens for result in served if result.cached_tokens is not None]
    prompt_tokens = sum(result.prompt_tokens or 0 for result in served)  # vLLM omits a count of 0 cached tokens
    return Summary(
        requests=len(results),
        failures=len(results) - len(served),
        failure_reasons=dict(Counter(result.failure for result in results if result.failure)),
        mean_latency_seconds=fmean(latencies) if served else None,
        p95_latency_seconds=latencies[math.ceil(0.95 * len(served)) - 1] if served else None,
        mean_ttft_seconds=fmean(ttfts) if ttfts else None,
        requests_per_second=len(served) / sum(each.seconds for each in rounds) if served else 0.0,
        cached_token_share=sum(cached) / prompt_tokens if cached and prompt_tokens else None,
    )


def compute_p_value(differences: Sequence[float]) -> float:
    """Return the two-sided p-value of Student's t-test for a mean of zero."""
    count = len(differences)
    # With t = sqrt(count - 1) * cot(x), the density is proportional to sin(x) ** (count - 2), on a finite range.
    limit = math.atan2(stdev(differences) * math.sqrt(1 - 1 / count), abs(fmean(differences)))
    steps = 1000
    tail = limit * fmean(math.sin(limit * (step + 0.5) / steps) ** (count - 2) for step in range(steps))
    return tail * 2 / math.sqrt(math.pi) * math.exp(math.lgamma(count / 2) - math.lgamma((count - 1) / 2))
