"""One service's jobs at this gateway, and how many of them it should have. This module does no I/O.

The backlog stays in Redis. The forwarder sends only as many jobs as the servers can run, and these wait in the hold
queue behind all other requests.
"""

from __future__ import annotations

from http import HTTPStatus
from math import ceil, inf
from operator import attrgetter

from trimtab.contract import Admission
from trimtab_gateway.admission.room import job_capacity
from trimtab_gateway.admission.server_slots import slots_per_server
from trimtab_gateway.admission.tally import Tally
from trimtab_gateway.admission.waiter import Need, Waiter
from trimtab_gateway.engines.job_window import JobWindow, Sample
from trimtab_gateway.pool.pool import Engine, Pool, Tier
from trimtab_gateway.request.traffic import (
    JOB,
)

SURPLUS_SECONDS = 5.0
"""A job whose slot another gateway's jobs keep goes back to the queue after this long. Less returns more by chance."""
OVERLOAD_STATUSES = (
    HTTPStatus.CONFLICT,
    HTTPStatus.TOO_MANY_REQUESTS,
    HTTPStatus.INTERNAL_SERVER_ERROR,
    HTTPStatus.SERVICE_UNAVAILABLE,
)
"""What a server may answer to one request too many: Cog answers 409, and a model that runs out of memory 500."""


class Jobs:
    """The jobs that are in the hold queue or on a server. Times are monotonic.

    Attributes:
        running_elsewhere: the jobs that other gateways had on the servers in the last round.
        were_seen: whether this gateway has ever had one for the service.
    """

    def __init__(self, pool: Pool, tally: Tally) -> None:
        self._pool = pool
        self._samples: dict[Waiter, tuple[JobWindow, Sample]] = {}
        self._are_predictions = False  # whether the last one was a prediction, which even an LLM server can answer
        self.waiting = tally.waiting[JOB]
        self.running = tally.in_flight[JOB]
        self.running_elsewhere = 0
        self.were_seen = False

    def slots(self, rules: Admission, limit: int | None) -> int:
        """Return how many jobs this gateway should have open, so that no server idles without other traffic."""
        engines = self._pool.serving_engines()
        if not engines:
            return 0
        if engines[0].tier >= Tier.DOWN:
            return 1  # so that the forwarder notices the outage, and its end
        are_predictions = self._are_predictions or not self._pool.settings.llm
        stated = slots_per_server(self._pool, rules) if are_predictions else inf
        capacities = (job_capacity(each.state, stated, is_prediction=are_predictions) for each in engines)
        fleet_slots = min(sum(map(ceil, capacities)), limit or inf)
        return int(max(fleet_slots - self.running_elsewhere, 0))

    def find_surplus(self, rules: Admission, limit: int | None, now: float) -> list[Waiter]:
        """Return the jobs that would wait here until the backlog is gone, because other gateways fill the servers."""
        overdue = [job for job in self.waiting if self.running_elsewhere and now - job.arrived_at >= SURPLUS_SECONDS]
        if not overdue:
            return []
        free_slots = max(self.slots(rules, limit) - len(self.running), 0)
        return sorted(overdue, key=attrgetter("arrived_at"))[free_slots:]

    def record_sent(self, waiter: Waiter, engine: Engine | None, rules: Admission, now: float) -> None:
        """Follow a job that is about to be routed, if the server's window is what limits it."""
        self._are_predictions = waiter.is_prediction
        if engine is None:
            return
        state = engine.state
        if waiter.need is Need.SLOT:
            uses_window = slots_per_server(self._pool, rules) == inf
        else:
            uses_window = not state.reports_batch
        if uses_window:
            requests = state.occupied_slots + 1 if waiter.is_prediction else state.requests + 1
            self._samples[waiter] = state.job_window, state.job_window.record_sent(requests, now)

    def record_status(self, waiter: Waiter, status: int) -> bool:
        """Note a server's answer, and return whether a trial of its window may have made the job fail."""
        if waiter not in self._samples or status not in OVERLOAD_STATUSES:
            return False
        window, sample = self._samples[waiter]
        if sample.is_risky:
            window.record_overload(sample)
        return sample.is_risky

    def record_end(self, waiter: Waiter, now: float, *, succeeded: bool, has_foreground: bool) -> None:
        """Learn from a request that has ended, if it is a job that was followed."""
        if waiter in self._samples:
            window, sample = self._samples.pop(waiter)
            window.record_end(sample, now, succeeded=succeeded, has_foreground=has_foreground)
