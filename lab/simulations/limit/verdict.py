"""The yardstick: a controlled run beside the configured limit and the best fixed one."""

import json
from dataclasses import dataclass, field
from math import sqrt
from typing import Any

from lab.simulations.limit.fleet import Step
from lab.simulations.limit.metrics import QUANTILE
from lab.simulations.limit.result import Result
from lab.simulations.limit.scenes import LimitScene
from trimtab_controller.model.plan import Plan

CLEAR_SHARE = 0.05
"""A clear difference in the share of failures, or of requests within the SLO."""
MIN_THROUGHPUT_RATIO = 0.9
MAX_WAIT_RATIO = 1.25
MAX_LATENCY_RATIO = 1.5
WORTHWHILE_SPEEDUP = 1.1
"""The gain that justifies a higher latency on the servers."""
NEARLY_MET_SHARE = 0.93
MET_SHARE = 0.9
"""An SLO counts as met from this share, which allows for the search at the start of a run."""
SHOWN_STEPS = 20


def is_judged_by_wait(scene: LimitScene) -> bool:
    """Return whether every arrival is served in the end, so that the limit changes waits and not throughput."""
    return bool(scene.rps) and not scene.sheds_load


def speedup(scene: LimitScene, result: Result, other: Result) -> float:
    """Return one result's gain over another, in throughput or in the time from arrival to response."""
    return other.total_seconds / result.total_seconds if is_judged_by_wait(scene) else result.rps / other.rps


@dataclass(frozen=True, slots=True)
class Outcome:
    """A scene's results under the controller, the configured limit and the best fixed one. Plans are not stored."""

    scene: LimitScene
    controlled: Result
    fixed: Result
    best: Result
    plans: list[Plan] = field(default_factory=list, compare=False, repr=False)

    @property
    def is_attainable(self) -> bool:
        """Whether a fixed limit meets a stated SLO."""
        return self.scene.states_slo and self.best.slo_share >= QUANTILE

    @property
    def meets_slo(self) -> bool:
        """Whether the controller met an attainable SLO."""
        return self.is_attainable and self.controlled.slo_share >= MET_SHARE

    @property
    def harm(self) -> str:
        """How the controller was clearly worse than the configured limit; empty if it was not."""
        return self.find_harm(self.controlled, self.fixed)

    @property
    def is_helped(self) -> bool:
        """Whether the controller was clearly better than the configured limit, and in no way worse."""
        return bool(self.find_harm(self.fixed, self.controlled)) and not self.harm

    @property
    def is_near(self) -> bool:
        """Whether the controller came close to the best fixed limit in speed, latency and failures."""
        return (
            speedup(self.scene, self.controlled, self.best) >= MIN_THROUGHPUT_RATIO
            and self.controlled.server_seconds <= MAX_LATENCY_RATIO * self.best.server_seconds
            and self.controlled.failed_share <= self.best.failed_share + CLEAR_SHARE
        )

    @property
    def gains_dead_letters(self) -> bool:
        """Whether they exceed the configured limit's by two standard errors. If that has none, one is enough."""
        expected = self.fixed.dead_letters
        return self.controlled.dead_letters > expected + 2 * sqrt(2 * expected)

    def find_harm(self, result: Result, other: Result) -> str:
        """Return how one result is clearly worse than another; empty if it is not."""
        gain = speedup(self.scene, result, other)
        min_gain = 1 / MAX_WAIT_RATIO if is_judged_by_wait(self.scene) else MIN_THROUGHPUT_RATIO
        if result.failed_share > other.failed_share + CLEAR_SHARE:
            return "failures"
        if gain < min_gain and not self._may_be_slower(result, other):
            return "slower"
        if result.server_seconds > MAX_LATENCY_RATIO * other.server_seconds and gain < WORTHWHILE_SPEEDUP:
            return "latency"
        if self.scene.sheds_load:
            return "SLO" if result.slo_share < other.slo_share - CLEAR_SHARE else ""
        was_met = self.is_attainable and other.slo_share >= NEARLY_MET_SHARE
        return "SLO" if was_met and result.slo_share < NEARLY_MET_SHARE - CLEAR_SHARE else ""

    def _may_be_slower(self, result: Result, other: Result) -> bool:
        """Return whether a result has gained on a missed SLO, or has fewer failures."""
        was_missed = (self.is_attainable or self.scene.sheds_load) and other.slo_share < QUANTILE
        gains_slo = was_missed and result.slo_share >= min(other.slo_share + CLEAR_SHARE, NEARLY_MET_SHARE)
        return gains_slo or result.failed_share < other.failed_share - CLEAR_SHARE

    def describe(self) -> str:
        """Return the scene, and a line for each result."""
        faults = filter(None, (self.harm, "dead letters" if self.gains_dead_letters else ""))
        lines = [f"{', '.join(faults) or 'unharmed'}: {self.scene}"]
        for name, result in (("controlled", self.controlled), ("fixed", self.fixed), ("best", self.best)):
            wait = f"{result.total_seconds:.3g} s in all, " if self.scene.rps else ""
            limits = " ".join(f"{step.limit}@{step.at:.0f}" for step in result.steps[:SHOWN_STEPS])
            lines.append(
                f"  {name:<10} {result.rps:.3g}/s, {result.server_seconds:.3g} s on a server, {wait}"
                f"{result.slo_share:.0%} in SLO, {result.failed_share:.0%} failed, {result.dead_letters} dead, "
                f"{result.replica_hours:.3g} h, limit {limits}"
            )
        return "\n".join(lines)

    def to_json(self) -> str:
        """Return one line for a file of results."""
        results = [result._asdict() for result in (self.controlled, self.fixed, self.best)]
        return json.dumps({"scene": self.scene.features, "results": results})

    @classmethod
    def from_json(cls, line: str) -> Outcome:
        """Parse a line that `to_json` wrote."""
        document = json.loads(line)
        controlled, fixed, best = map(_parse_result, document["results"])
        return cls(LimitScene(**document["scene"]), controlled, fixed, best)


def _parse_result(fields: dict[str, Any]) -> Result:
    return Result(**fields)._replace(steps=tuple(Step(*step) for step in fields["steps"]))
