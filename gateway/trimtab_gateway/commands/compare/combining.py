"""Decide whether `--combine` should be turned on, and say why. This module is pure."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from trimtab._project import DOCS
from trimtab_gateway.combining.comparison import TOLERANCE
from trimtab_gateway.commands.compare.differences import Differences
from trimtab_gateway.commands.compare.verdict import (
    FALSE_VERDICT_RATE,
    MIN_PAIRS,
    Pair,
    compute_p_value,
    judge,
    summarise,
)

NOISE_FACTOR = 2
"""A difference up to this multiple of that between two requests alone cannot be blamed on combining."""
MIN_GAIN = 1.1
"""A smaller gain in throughput is not worth the risk of changed results."""


@dataclass(frozen=True, kw_only=True)
class Advice:
    """The outcome of `compare --combine`. A figure is None if it could not be measured."""

    recommended: bool
    reason: str
    gain: float | None
    """The throughput with combining, divided by that without."""
    combined_requests: int
    compared_results: int
    largest_difference: float | None
    largest_difference_line: int | None
    largest_difference_alone: float | None

    def describe(self) -> str:
        """Return the figures and the conclusion as text."""
        lines = [f"Combined {self.combined_requests} requests."]
        if self.combined_requests and self.gain is not None:
            lines.append(f"Throughput: {self.gain:.2f} times that of requests sent alone.")
        if self.combined_requests and self.largest_difference is not None:
            where = f", for line {self.largest_difference_line}" if self.largest_difference else ""
            results = f"{self.compared_results} results"
            lines.append(f"Largest difference in {results}: {self.largest_difference:.2g}{where}.")
        conclusion = "Turn --combine on" if self.recommended else "Leave --combine off"
        return "\n".join([*lines, f"{conclusion}: {self.reason}."])


def advise(pairs: Sequence[Pair], differences: Differences, combined_requests: int, failed_checks: int = 0) -> Advice:
    """Return the advice, given the pairs of rounds that have ended."""
    if failed_checks:
        finding = "the gateway's checks have found that it changes the results"
        objection = _object_to_noise(differences, TOLERANCE) or finding
    elif combined_requests:
        objection = _object_to_results(differences) or _object_to_speed(pairs)
    else:
        objection = (
            "no request was combined, so this run says nothing about it; "
            f"raise --concurrency, or check the rules at {DOCS}/combine.md"
        )
    return Advice(
        recommended=not objection,
        reason=objection or "it is faster, and these requests' results differ by no more than rounding",
        gain=_measure_gain(pairs),
        combined_requests=combined_requests,
        compared_results=differences.compared,
        largest_difference=differences.largest,
        largest_difference_line=differences.largest_line,
        largest_difference_alone=differences.largest_alone,
    )


def _object_to_results(differences: Differences) -> str:
    """Return why the results speak against combining; empty if they do not."""
    if differences.largest is None:
        return "no request succeeded on both sides, so the results could not be compared"
    if differences.largest <= TOLERANCE:
        return ""
    change = f"it changes the results by more than rounding does ({TOLERANCE:g})"
    if not differences.largest_alone:  # no request may have gone alone to two servers yet
        change += ", unless the servers differ from each other; test one at a time to tell"
    return _object_to_noise(differences, differences.largest) or change


def _object_to_noise(differences: Differences, difference: float) -> str:
    """Return an objection if requests alone vary enough to explain a difference; otherwise empty."""
    alone = differences.largest_alone or 0.0
    if difference > NOISE_FACTOR * alone:
        return ""
    return (
        f"results differ by {alone:.2g} even without it, which hides its effect; "
        "test one server at a time, with a deterministic model"
    )


def _object_to_speed(pairs: Sequence[Pair]) -> str:
    """Return why the throughput speaks against combining; empty if it does not."""
    if judge("", pairs, row_count=1).more_failures == "trimtab":
        return "more requests fail with it"
    log_gains = [math.log(gain) for pair in pairs if (gain := _measure_gain([pair]))]
    if len(log_gains) < MIN_PAIRS:
        return "too few rounds have ended to judge its speed; raise --duration"
    if (_measure_gain(pairs) or 0.0) < MIN_GAIN:
        return "these requests gain little or nothing from it"
    if sum(log_gains) <= 0 or compute_p_value(log_gains) >= FALSE_VERDICT_RATE:
        return "its gain is within the spread between rounds; raise --duration"
    return ""


def _measure_gain(pairs: Sequence[Pair]) -> float | None:
    """Return the ratio of the sides' throughputs; None if no request has succeeded alone."""
    combined_rps = summarise([pair.trimtab for pair in pairs]).requests_per_second
    alone_rps = summarise([pair.direct for pair in pairs]).requests_per_second
    return combined_rps / alone_rps if alone_rps else None
