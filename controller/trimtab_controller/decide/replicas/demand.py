"""The floor from demand: as many replicas as the requests need that will come by the time a replica that is asked for now serves.

    replicas = (arrivals + the most of what they grow by until a new replica serves, and of what waits) / what one replica answers at its target

`arrivals` counts and looks ahead, `target` learns. What arrivals needed in the last five minutes is kept, as in an HPA's stabilisation window.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil, fsum, inf

from trimtab_controller.decide.replicas import arrival_rate, due_jobs
from trimtab_controller.decide.replicas.floor import Floor
from trimtab_controller.decide.slo import named
from trimtab_controller.decide.stats import highest_of_late
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Code, Reason
from trimtab_controller.model.replicas_state import ArrivalsState, RecentDemandState
from trimtab_controller.model.sample import Signal, fresh_value
from trimtab_controller.model.snapshot import Unknown

STABILISATION_SECONDS = 300.0
"""What arrivals needed is kept as long, and there is as much time to answer what waits."""
TOLERANCE = 0.1
"""What is kept stays where less than this share of it would go, as an HPA does."""
EXACT = 1.0 - 1e-9
"""13.000000000000002 replicas are 13."""
MOST = 1_000_000
"""Replicas are cut here; the policy's ceiling is far below."""


@dataclass(frozen=True, slots=True)
class Demanded:
    """What demand asks for.

    Args:
        floor: the replicas that are needed now; None when that is not known.
        missing: why it may be too low, so that nothing should be lowered on it; empty when it is whole.
        needed: what to remember; `fits`: the fewest replicas that can answer what arrives now.
        recent: why more than the floor are kept; None when hardly more are.
        inside: how many requests one replica should have inside; None when that is not known.
        can_wait: what work that can wait asks for, with the others.
    """

    floor: Floor | None
    missing: str
    needed: RecentDemandState
    fits: int = 0
    recent: Reason | None = None
    inside: float | None = None
    can_wait: Floor | None = None

    @property
    def is_complete(self) -> bool:
        """Whether the floor is known, and rests on data from every replica."""
        return self.floor is not None and not self.missing


def demand(
    view: ServiceView, came: ArrivalsState, before: RecentDemandState, answers: float | None, warm_up: float
) -> Demanded:
    """The floor now.

    Args:
        answers: requests/s that one replica answers at its target; None when that is not known.
        warm_up: how long a new replica takes to serve, seconds.
    """
    missing = _missing(view, came)
    if isinstance(view.service.queue, Unknown):
        missing = missing or f"queue: {view.service.queue.reason}"
    now, slo, latency = arrival_rate.rate(came), view.policy.spec.slo.latency, view.level.latency or 0.0
    told = [(m.facts.in_flight, m.facts.served) for m in view.serving if m.facts.rate is not None]
    inside, served = fsum(count or 0.0 for count, _ in told), fsum(rate for _, rate in told)
    # Little's law; where a count is missing, the response time at the quantile is no shorter.
    seconds = inside / served if served and all(count is not None for count, _ in told) else latency or inf
    queued, soon = max(view.queue.depth if view.queue else 0, 0), max(warm_up, STABILISATION_SECONDS)
    waiting = queued + _waiting(view, inside)
    ahead = arrival_rate.ahead(came, warm_up, waiting / soon)
    expected = max(ahead, now + queued / soon)  # what is in our queue has not arrived at any server
    lately = highest_of_late(before.recent, now, view.now, STABILISATION_SECONDS)
    if not answers and latency and not view.level.slow:  # what runs keeps the SLO: it is right, until more is known
        answers = max(ahead - queued / soon, lately[0][1]) / len(view.serving)
    if expected > 0.0 and not answers:
        return Demanded(None, missing or "what one replica answers within the SLO", before)
    # More replicas than requests in flight would stand idle.
    needed, fits, least = (
        ceil(min(rate / answers * EXACT, rate * seconds, MOST)) if answers and rate > 0.0 else 0
        for rate in (expected, now, lately[0][1])
    )
    can_wait = due_jobs.floor(view, expected / answers if answers else 0.0, warm_up)
    needed = max(needed, 0 if can_wait is None else can_wait.replicas)
    least = max(least, 0 if can_wait is None else can_wait.replicas)
    moves = least > before.kept or (not missing and _falls(before.kept, least))
    after = RecentDemandState(lately, least if moves else before.kept)
    why = Code.Demand(rate=now, expected=expected, waiting=waiting, serves=answers or 0.0, needed=needed)
    why = why if can_wait is None else why.and_(can_wait.reason)
    recent = Code.RecentDemand(replicas=after.kept, minutes=STABILISATION_SECONDS / 60.0)
    return Demanded(
        Floor(needed, why.and_(Code.WarmUp(seconds=warm_up))),
        missing,
        after,
        fits,
        recent if _falls(after.kept, needed) else None,
        answers * seconds * min(1.0, slo / latency) if answers and latency and seconds < inf else None,
        can_wait,
    )


def _missing(view: ServiceView, came: ArrivalsState) -> str:
    """Why it is not known what arrives; empty when it is. A new replica is new, not missing."""
    if not view.trusted or not view.service.instances_complete or not view.serving:
        return view.level.missing[0]
    if came.minutes and view.now < came.full_at:  # after a gap
        return "rates cover their whole window again soon"
    window = view.policy.spec.signals.window
    new = {m.name for m in view.serving if m.seen and m.seen.ready_at and view.now - m.seen.ready_at < 2.0 * window}
    dark = [m.name for m in view.serving if m.facts.rate is None and m.name not in new]
    if dark:
        return f"no fresh request rate from {named(dark)}"
    # Long answers, or servers that hang: what they need is not known before one has ended.
    hangs = not any(m.facts.rate for m in view.serving) and any(m.facts.in_flight for m in view.serving)
    return "how long requests take: none has finished lately" if hangs else ""


def _falls(kept: int, needed: int) -> bool:
    """Whether clearly fewer are needed."""
    return kept - needed >= max(1.0, TOLERANCE * kept)


def _waiting(view: ServiceView, inside: float) -> float:
    """Requests that wait in the servers. Where they do not tell: they would hold fewer if they answered within the SLO."""
    told = [fresh_value(m.seen.signal(Signal.QUEUE)) for m in view.serving if m.seen and Signal.QUEUE in m.seen.signals]
    latency, slo = view.level.latency or 0.0, view.policy.spec.slo.latency
    if told:
        return fsum(count or 0.0 for count in told)
    return inside * (1.0 - slo / latency) if latency > slo else 0.0
