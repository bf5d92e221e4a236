"""What must hold for a set of scaling scenes."""

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from lab.simulations.scaling.loop.load import SLO_QUANTILE
from lab.simulations.scaling.loop.scenes import ScalingScene

MAX_CUT_SHARE = 0.01
MIN_SLO_SHARE = 0.9
GOAL_HOURS_RATIO = 1.2
"""An ambition for the hours, relative to a fixed fleet. A miss is only printed."""
MAX_HOURS_RATIO = 1.3
"""More is a regression. It leaves room above the published figure for other seeds."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a scene.

    Attributes:
        mean_replicas: the pods from the start of the load to its end, including those that start or stop.
        fixed_replicas: the smallest fixed fleet that meets the SLO; None if none does.
        has_idle_growth: whether the fleet grew without load, and no target was named for it.
        names_target: whether the last plan blames a target that may keep replicas.
    """

    scene: ScalingScene
    endings: Counter[str]
    mean_replicas: float
    fixed_replicas: int | None
    final_replicas: int
    has_idle_growth: bool
    names_target: bool

    @property
    def faults(self) -> list[str]:
        """The checks against which this scene counts."""
        requests = self.endings.total()
        applies = {
            "stuck": self.final_replicas > self.scene.min_replicas and not self.names_target,
            "grew": self.has_idle_growth,
            "cut": self.scene.has_deletion_costs and self.endings["cut"] > MAX_CUT_SHARE * requests,
            "slo": self.scene.states_slo and self.endings["on time"] < SLO_QUANTILE * requests,
        }
        return [name for name, is_true in applies.items() if is_true]

    def describe(self) -> str:
        """Return the figures and the scene in one line."""
        endings = ", ".join(f"{count} {ending}" for ending, count in self.endings.most_common()) or "no requests"
        replicas = f"{self.mean_replicas:.1f} replicas (fixed: {self.fixed_replicas}), {self.final_replicas} at the end"
        return f"{' '.join(self.faults) or 'ok'}: {endings}; {replicas}; {json.dumps(self.scene.features)}"


class Check(NamedTuple):
    """A verdict, with the figures behind it."""

    is_met: bool
    text: str


def check_all(outcomes: Sequence[Outcome]) -> list[Check]:
    """Return the four required checks."""
    faults = Counter(fault for each in outcomes for fault in each.faults)
    named = sum(each.names_target for each in outcomes)
    endings = sum((each.endings for each in outcomes if each.scene.has_deletion_costs), Counter[str]())
    cut_share = endings["cut"] / max(endings.total(), 1)
    fleets = f"of {len(outcomes)} fleets"
    return [
        Check(
            not faults["stuck"],
            f"{faults['stuck']} {fleets} stay above their minimum unexplained; {named} name a target",
        ),
        Check(not faults["grew"], f"{faults['grew']} {fleets} grow without load, and name no target"),
        Check(
            cut_share <= MAX_CUT_SHARE,
            f"with deletion costs, {endings['cut']} of {endings.total()} requests and tasks are cut ({cut_share:.2%})",
        ),
        check_slo(outcomes, states_slots=True),
    ]


def check_slo(outcomes: Sequence[Outcome], *, states_slots: bool) -> Check:
    """Judge the scenes with load and a stated SLO that some fixed fleet meets."""
    subject = f"with an SLO and {'stated' if states_slots else 'unstated'} slots"
    judged = [
        ("slo" not in each.faults, each.mean_replicas / each.fixed_replicas)
        for each in outcomes
        if each.scene.states_slo and each.scene.states_slots == states_slots and each.endings and each.fixed_replicas
    ]
    if not judged:
        return Check(True, f"no scene {subject}")
    met = sum(is_met for is_met, _ in judged)
    hours_ratio = median(ratio for _, ratio in judged)
    unmet_goal = f" (unmet goal: {GOAL_HOURS_RATIO})" if hours_ratio > GOAL_HOURS_RATIO else ""
    return Check(
        met >= MIN_SLO_SHARE * len(judged) and hours_ratio <= MAX_HOURS_RATIO,
        f"{subject}, {met} of {len(judged)} scenes meet it ({met / len(judged):.0%}), at a median of "
        f"{hours_ratio:.2f} times the hours of the smallest sufficient fixed fleet while the load lasts{unmet_goal}",
    )
