"""Judge the controller's weights beside equal weights and the true speeds."""

import json
from dataclasses import asdict, dataclass

from lab.simulations.gateway.verdict import EXCUSING_SAVED_SHARE
from lab.simulations.ranking.player import RankingOutcome, play
from lab.simulations.ranking.scenes import RankingScene, draw_scene

MAX_LATENCY_RATIO = 1.25
CLEAR_FAILURE_RATIO = 1.25
MIN_RECOVERED_WEIGHT = 0.2
"""A healthy server with less of its true share is starved. At a low load, the latency would not show that."""


def _fails_more(one: RankingOutcome, other: RankingOutcome) -> bool:
    return one.failed_share > max(other.failed_share + EXCUSING_SAVED_SHARE, CLEAR_FAILURE_RATIO * other.failed_share)


def is_clearly_worse(one: RankingOutcome, other: RankingOutcome) -> bool:
    """Return whether a run fails more, or is slower. One that serves what the other fails may take longer."""
    is_slower = one.mean_seconds > MAX_LATENCY_RATIO * other.mean_seconds
    return _fails_more(one, other) or (is_slower and not _fails_more(other, one))


@dataclass(frozen=True, slots=True)
class RankingVerdict:
    """A scene's three outcomes."""

    scene: RankingScene
    ours: RankingOutcome
    equal: RankingOutcome
    true: RankingOutcome

    @property
    def is_harmed(self) -> bool:
        """Whether equal weights are clearly better, or a healthy server is starved beside stray requests."""
        return is_clearly_worse(self.ours, self.equal) or (self.is_starved and self.scene.stray_rps > 0.0)

    @property
    def is_starved(self) -> bool:
        """Whether the first server has hardly any weight at the end, long after its event."""
        return self.ours.recovered_weight < MIN_RECOVERED_WEIGHT

    @property
    def is_ahead(self) -> bool:
        """Whether equal weights are clearly worse."""
        return is_clearly_worse(self.equal, self.ours)

    @property
    def ratio_to_equal(self) -> float:
        """The mean latency, relative to that with equal weights."""
        return self.ours.mean_seconds / self.equal.mean_seconds

    @property
    def ratio_to_true(self) -> float:
        """The mean latency, relative to that with the true speeds."""
        return self.ours.mean_seconds / self.true.mean_seconds

    def describe(self) -> str:
        """Return the result and the scene in one line."""
        return (
            f"{'harmed: ' if self.is_harmed else ''}{self.ratio_to_equal:.2f} of equal weights, "
            f"{self.ratio_to_true:.2f} of the true speeds; {self.ours.failed_share:.1%} failed against "
            f"{self.equal.failed_share:.1%}; the first server ends with {self.ours.recovered_weight:.2f} of its share; "
            f"{self.scene}"
        )

    def to_json(self) -> str:
        """Serialize it in one line."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, line: str) -> RankingVerdict:
        """Read what `to_json` has written for a drawn scene."""
        row = json.loads(line)
        outcomes = (RankingOutcome(**row[name]) for name in ("ours", "equal", "true"))
        return cls(draw_scene(row["scene"]["seed"]), *outcomes)


def judge(scene: RankingScene, reference: RankingVerdict | None = None) -> RankingVerdict:
    """Play a scene. An earlier verdict on it saves the two runs without the controller."""
    ours = play(scene, "controller")
    if reference is not None:
        return RankingVerdict(scene, ours, reference.equal, reference.true)
    return RankingVerdict(scene, ours, play(scene, "equal"), play(scene, "true"))
