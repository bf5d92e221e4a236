"""One service's jobs at this gateway, and how many of them it should have. This module does no I/O.

The backlog stays in Redis. The forwarder sends only as many jobs as the servers can run, and these wait in the hold
queue behind all other requests.
"""

from collections import Counter
from collections.abc import Mapping
from functools import partial
from math import ceil, inf
from operator import attrgetter

from trimtab.contract import Admission
from trimtab_gateway.admission.room import job_capacity
from trimtab_gateway.admission.tally import Tally
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.pool.server import Engine, Tier
from trimtab_gateway.request.traffic import (
    JOB,
)

SURPLUS_SECONDS = 5.0
"""A job whose slot another gateway's jobs keep goes back to the queue after this long. Less returns more by chance."""


class Jobs:
    """The jobs that are in the hold queue or on a server. Times are monotonic.

    Attributes:
        are_predictions: whether the last one was a prediction, which even an LLM server can answer.
        are_tasks: whether the last one holds its slot until a task ends.
        has_foreground: whether they share the servers with interactive requests.
        running_elsewhere: the jobs that other gateways had on the serving servers in the last round.
        per_slot: how many like the last one fit into a combined call.
        were_seen: whether this gateway has ever had one for the service.
    """

    def __init__(self, pool: Pool, tally: Tally) -> None:
        self._pool = pool
        self.are_predictions = self.are_tasks = self.has_foreground = False
        self.waiting = tally.waiting[JOB]
        self.running = tally.in_flight[JOB]
        self.running_elsewhere = 0
        self.were_seen = False
        self.per_slot = 1

    @property
    def on_servers(self) -> int:
        """This gateway's jobs that have an open request or a task."""
        engines = self._pool.members.all_engines if self.were_seen else ()
        return len(self.running) + sum(engine.state.tasks.jobs for engine in engines)

    @property
    def on_serving(self) -> int:
        """Those of them that take room from other jobs, because their server is neither down nor draining."""
        if not self.were_seen:
            return 0
        serving = self._pool.health.serving_endpoints()
        requests = sum(not job.endpoint or job.endpoint in serving for job in self.running)
        return requests + sum(engine.state.tasks.jobs for engine in self._pool.health.serving_engines())

    def slots(self, rules: Admission, limit: int | None) -> int:
        """Return how many jobs this gateway should have open, so that no server idles without other traffic."""
        engines = self._pool.health.serving_engines()
        if not engines:
            return 0
        if engines[0].tier >= Tier.DOWN:
            return 1  # so that the forwarder notices the outage, and its end
        slots_by_engine = self.slots_by_engine(rules)
        fleet_slots = min(sum(slots_by_engine.values()), limit or inf)
        own_slots = max(fleet_slots - self.running_elsewhere, 0) + self._count_excess(slots_by_engine)
        return int(min(own_slots, rules.max_limit or inf))

    def _count_excess(self, slots_by_engine: Mapping[Engine, int]) -> int:
        """Return the jobs beyond their server's slots, which take no other server's. One that has left has none."""
        excess = Counter(job.endpoint for job in self.running if job.endpoint)
        for engine in self._pool.members.all_engines:
            excess[engine.endpoint] += engine.state.tasks.jobs - slots_by_engine.get(engine, 0)
        return sum(count for count in excess.values() if count > 0)

    def slots_by_engine(self, rules: Admission) -> dict[Engine, int]:
        """Return how many jobs each serving engine can have, from all gateways."""
        are_predictions = self.are_predictions or not self._pool.settings.llm
        stated = self._pool.stated_slots(rules) if are_predictions else inf
        if self.are_tasks:
            engines = self._pool.health.serving_engines()
            return {engine: ceil(engine.state.capacity.task_slots(stated, is_job=True)) for engine in engines}
        capacity = partial(job_capacity, is_prediction=are_predictions, has_foreground=self.has_foreground)
        return {engine: ceil(capacity(engine.state, stated)) for engine in self._pool.health.serving_engines()}

    def find_stranded(self, now: float) -> list[Waiter]:
        """Return the jobs that wait for a server which gets no work any more. Their next attempt may move."""
        overdue = (job for job in self.waiting if now - job.arrived_at >= SURPLUS_SECONDS)
        holders = {job: self._pool.members.engine(job.request.holder.name) for job in overdue if job.request.holder}
        return [job for job, engine in holders.items() if engine and engine not in self._pool.health.serving_engines()]

    def find_surplus(self, rules: Admission, limit: int | None, now: float) -> list[Waiter]:
        """Return the jobs that would wait here until the backlog is gone, because other gateways fill the servers."""
        overdue = [job for job in self.waiting if self.running_elsewhere and now - job.arrived_at >= SURPLUS_SECONDS]
        if not overdue:
            return []
        free_slots = max(self.slots(rules, limit) - self.on_servers, 0)
        return sorted(overdue, key=attrgetter("arrived_at"))[free_slots:]
