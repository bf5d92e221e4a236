"""What sleep would have saved: the hours in which nobody asked, after as long without a request as `idleAfter` says. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from math import isnan

from trimtab_controller.decide.replicas.schedule import floor
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.policy.schema import Scaling
from trimtab_controller.replay.simulator import Run
from trimtab_controller.replay.timeline import History

USUAL_SECONDS = 1800.0
"""For policies without `idleAfter`."""


@dataclass(frozen=True, slots=True)
class Slept:
    """What would have come of it.

    Args:
        idle_after: seconds without a request before it sleeps.
        hours: replica-hours less.
        wakes: how often it would have been woken.
        waited: requests that would have waited for a server, each as long as a new replica takes at the most.
    """

    idle_after: float
    hours: float
    wakes: int
    waited: int


def sleep(history: History, run: Run, rules: Scaling, warm_up: float) -> Slept:
    """The count, against what runs without sleep. A minute without figures is no idle one, and saves nothing."""
    saved, waited, wakes, quiet, waking = 0.0, 0.0, 0, 0, 0.0
    idle_after = USUAL_SECONDS if rules.idleAfter is None else rules.idleAfter
    minutes = zip(history.load, history.inside, history.seen, run.replicas, strict=True)
    for minute, (load, inside, seen, replicas) in enumerate(minutes):
        known, at = seen and not isnan(load), float(history.begins + MINUTE * minute)
        idle = known and load == 0.0 and not inside > 0.0 and floor(rules, at, MINUTE, warm_up) is None
        if quiet * MINUTE >= idle_after:
            if idle:
                saved += 0.0 if isnan(replicas) else replicas
            elif known:
                wakes, waking = wakes + 1, warm_up
        if waking > 0.0 and known:
            waited += load * min(waking, MINUTE)
            waking -= MINUTE
        # While it sleeps, a gap in the figures is no request.
        quiet = quiet + 1 if idle else quiet if not known and quiet * MINUTE >= idle_after else 0
    return Slept(idle_after, saved * MINUTE / 3600.0, wakes, max(wakes, round(waited)))
