"""Liveness and readiness of the controller process."""

from collections.abc import Iterable
from dataclasses import dataclass, field

from trimtab._clock import SYSTEM_CLOCK, Clock

MISSED_INTERVALS = 3
"""Tick intervals without a finished tick before liveness fails. Fewer would restart a controller that is only slow."""
MIN_LIVENESS_TIMEOUT_SECONDS = 30.0
"""The lower bound of the liveness timeout, for very short tick intervals."""


@dataclass(slots=True)
class Health:
    """The state behind the probes. Live: a tick finished recently. Ready: policies are loaded and each system
    responded.

    A later outage does not revoke readiness, or Prometheus going down would take every replica out of service.
    """

    interval_seconds: float
    clock: Clock = SYSTEM_CLOCK
    last_tick: float = 0.0
    policies: int = 0
    ticked: bool = False
    waiting_for: set[str] = field(default_factory=set)
    rejected: tuple[str, ...] = ()
    """The errors in policy files. They do not affect readiness."""
    load: str = ""
    """A warning that the policies do not fit into one tick; empty if they do."""

    def __post_init__(self) -> None:
        """Start the liveness timer."""
        self.last_tick = self.clock.monotonic()

    def tick_done(self, policies: int, asked: Iterable[str], failed: Iterable[str]) -> None:
        """Record a finished tick, and which of the queried systems responded."""
        self.last_tick = self.clock.monotonic()
        self.policies = policies
        if not self.ticked:
            self.waiting_for = set(asked)
            self.ticked = True
        self.waiting_for -= set(asked) - set(failed)

    def alive(self) -> tuple[bool, str]:
        """Return whether the last tick is recent enough for the liveness probe, and a message."""
        age = self.clock.monotonic() - self.last_tick
        timeout_seconds = max(MISSED_INTERVALS * self.interval_seconds, MIN_LIVENESS_TIMEOUT_SECONDS)
        return age <= timeout_seconds, f"last tick {age:.1f} s ago, at most {timeout_seconds:.0f} s allowed"

    def ready(self) -> tuple[bool, str]:
        """Return whether policies are loaded and every system has responded at least once, and a message."""
        if not self.ticked:
            return False, "the first tick has not ended"
        if not self.policies:
            return False, "no policies loaded"
        late = [f"late: {self.load}"] if self.load else []
        if self.waiting_for:
            return False, "\n".join([f"no answer yet from {', '.join(sorted(self.waiting_for))}", *late])
        return True, "\n".join(
            [f"{self.policies} policies in force", *late, *(f"rejected: {f}" for f in self.rejected)]
        )
