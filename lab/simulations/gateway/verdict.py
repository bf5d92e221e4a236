"""The result of a run, and the thresholds by which one is clearly worse than another."""

import json
from dataclasses import asdict, dataclass, field

from lab.simulations.gateway.scenes import Scene

MAX_EXTRA_LOST_SHARE = 0.03
MAX_LOST_RATIO = 1.5
EXCUSING_SAVED_SHARE = 0.01
"""A balancer that serves this much more of the requests may take longer."""
MAX_MEAN_RATIO = 1.3
MEAN_MARGIN_SECONDS = 0.02
MAX_P99_RATIO = 2.0
P99_MARGIN_SECONDS = 0.1
MIN_BACKLOG_RATIO = 0.7


@dataclass(frozen=True, slots=True)
class Outcome:
    """One load balancer's result in one scene. The latencies are those of the successes.

    Attributes:
        valid: the requests that a healthy server would answer with 200.
        lost: those of them that failed, or missed the SLO.
        served: in a scene with jobs, the requests and jobs that had succeeded by the last arrival.
        received: each server's inference requests.
        combined: the requests and jobs that got their answer from a combined call.
    """

    valid: int = 0
    lost: int = 0
    errors: dict[str, int] = field(default_factory=dict)
    mean_seconds: float = 0.0
    p99_seconds: float = 0.0
    served: int = 0
    run_seconds: float = 0.0
    received: list[int] = field(default_factory=list)
    violations: dict[str, str] = field(default_factory=dict)
    combined: int = 0

    @property
    def lost_share(self) -> float:
        """The share of the valid requests that were lost."""
        return self.lost / max(self.valid, 1)


def find_deficits(scene: Scene, ours: Outcome, theirs: Outcome) -> list[str]:
    """Return the measures in which the first outcome is clearly worse."""
    extra_lost_share = (ours.lost - theirs.lost) / max(ours.valid, 1)
    is_timed = extra_lost_share > -EXCUSING_SAVED_SHARE and not scene.slo
    deficits = {
        "lost": extra_lost_share > MAX_EXTRA_LOST_SHARE and ours.lost > MAX_LOST_RATIO * theirs.lost,
        "mean": is_timed and ours.mean_seconds > MAX_MEAN_RATIO * theirs.mean_seconds + MEAN_MARGIN_SECONDS,
        "p99": is_timed and ours.p99_seconds > MAX_P99_RATIO * theirs.p99_seconds + P99_MARGIN_SECONDS,
        "backlog": scene.has_jobs and ours.served < MIN_BACKLOG_RATIO * theirs.served,
    }
    return [name for name, applies in deficits.items() if applies]


@dataclass(frozen=True, slots=True)
class Verdict:
    """A contender's outcome beside that of HAProxy."""

    scene: Scene
    ours: Outcome
    baseline: Outcome
    cpu_seconds: float = field(default=0.0, compare=False)

    @property
    def harms(self) -> list[str]:
        """The contender's deficits, and the invariants that it has violated."""
        return [*find_deficits(self.scene, self.ours, self.baseline), *self.ours.violations]

    @property
    def is_ahead(self) -> bool:
        """Whether it is clearly better in some measure, and does no harm."""
        return bool(find_deficits(self.scene, self.baseline, self.ours)) and not self.harms

    def to_json(self) -> str:
        """Serialize it in one line."""
        return json.dumps({"harms": self.harms} | asdict(self) | {"scene": self.scene.features})

    @classmethod
    def from_json(cls, line: str) -> Verdict:
        """Read what `to_json` has written."""
        row = json.loads(line)
        return cls(Scene(**row["scene"]), Outcome(**row["ours"]), Outcome(**row["baseline"]), row["cpu_seconds"])
