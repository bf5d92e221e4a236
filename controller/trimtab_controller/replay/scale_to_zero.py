"""Estimation of the savings and cold starts that scale to zero would have caused."""

from __future__ import annotations

from dataclasses import dataclass
from math import isnan

from trimtab_controller.decide.replicas.schedule import schedule_floor
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.policy.schema import Scaling
from trimtab_controller.replay.simulator import Run
from trimtab_controller.replay.timeline import History

USUAL_SECONDS = 1800.0
"""The idle time assumed for policies without `idleAfter`."""


@dataclass(frozen=True, slots=True)
class Slept:
    """The estimated effect of scale to zero.

    Args:
        idle_after: the idle seconds before scaling to zero.
        hours: the replica-hours saved.
        wakes: the number of cold starts.
        waited: the requests that would have waited for a cold start.
    """

    idle_after: float
    hours: float
    wakes: int
    waited: int


def sleep(history: History, run: Run, rules: Scaling, warm_up: float) -> Slept:
    """Estimate what scale to zero would have saved on a run, and its cold starts. Minutes without data are not idle."""
    saved, waited, wakes, quiet, waking = 0.0, 0.0, 0, 0, 0.0
    idle_after = USUAL_SECONDS if rules.idleAfter is None else rules.idleAfter
    minutes = zip(history.load, history.inside, history.seen, run.replicas, strict=True)
    for minute, (load, inside, seen, replicas) in enumerate(minutes):
        known, at = seen and not isnan(load), float(history.begins + MINUTE * minute)
        idle = known and load == 0.0 and not inside > 0.0 and schedule_floor(rules, at, MINUTE, warm_up) is None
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
