"""Estimation of the savings and cold starts that scale to zero would have caused."""

from dataclasses import dataclass
from math import isnan

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.size.schedule import schedule_floor
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.replay.simulator import Run
from trimtab_controller.replay.timeline import Timeline

DEFAULT_IDLE_SECONDS = 1800.0
"""The idle time assumed for policies without `idleAfter`."""


@dataclass(frozen=True, slots=True)
class ScaleToZeroEstimate:
    """The estimated effect of scale to zero.

    Args:
        idle_after: the idle seconds before scaling to zero.
        hours: the replica-hours saved.
        wakes: the number of cold starts.
        waited: the requests that would have waited for a cold start.
        run: the run with scale to zero, in which a minute with waiting requests violates the SLO.
    """

    idle_after: float
    hours: float
    wakes: int
    waited: int
    run: Run


def estimate_scale_to_zero(history: Timeline, run: Run, rules: Scaling, warm_up: float) -> ScaleToZeroEstimate:
    """Estimate what scale to zero would have saved on a run, and its cold starts. Minutes without data are not idle."""
    counts = list(run.replicas)
    outcomes = list(run.over)
    waited = 0.0
    wakes = 0
    idle_minutes = 0
    startup_seconds_left = 0.0
    idle_after = DEFAULT_IDLE_SECONDS if rules.idleAfter is None else rules.idleAfter
    minutes = zip(history.load, history.inside, history.seen, run.replicas, strict=True)
    for minute, (load, inside, seen, replicas) in enumerate(minutes):
        known = seen and not isnan(load)
        at = float(history.begins + MINUTE * minute)
        idle = known and load == 0.0 and not inside > 0.0 and schedule_floor(rules, at, MINUTE, warm_up) is None
        if idle_minutes * MINUTE >= idle_after:
            if idle:
                counts[minute] = replicas if isnan(replicas) else 0.0
            elif known:
                wakes = wakes + 1
                startup_seconds_left = warm_up
        if startup_seconds_left > 0.0 and known:
            waited += load * min(startup_seconds_left, MINUTE)
            startup_seconds_left -= MINUTE
            if load and not isnan(history.over[minute]):
                outcomes[minute] = 1.0
        # A gap in the data does not wake a service that is at zero.
        idle_minutes = (
            idle_minutes + 1 if idle else idle_minutes if not known and idle_minutes * MINUTE >= idle_after else 0
        )
    scaled_to_zero = Run(tuple(counts), tuple(outcomes), run.serving)
    saved_hours = run.hours - scaled_to_zero.hours
    return ScaleToZeroEstimate(idle_after, saved_hours, wakes, max(wakes, round(waited)), scaled_to_zero)
