"""Chooses the members and the limits of a combined call."""

from dataclasses import dataclass
from math import inf

from trimtab.contract import DEFAULT_COMBINE_LIMIT
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.combining.call import CombinedCall
from trimtab_gateway.combining.checks import FIRST_CALL_MEMBERS
from trimtab_gateway.combining.kind_record import KindRecord, Queue
from trimtab_gateway.combining.obstacles import explain_separation
from trimtab_gateway.combining.part import Part
from trimtab_gateway.combining.server_record import TRIAL_MEMBERS, ServerRecord
from trimtab_gateway.pool.server import Engine
from trimtab_gateway.services.service import Service

UNCHECKED_JOB_WINDOW = FIRST_CALL_MEMBERS + 2
"""The jobs for each slot that start the first checks at once: a long queue, the leader, and the job before it."""


@dataclass(frozen=True, slots=True)
class CallPlan:
    """A call to one engine, with what is known about its kind there.

    Attributes:
        members: the waiting requests that join the leader.
    """

    service: Service
    engine: Engine
    kind: KindRecord
    record: ServerRecord
    call: CombinedCall
    members: list[Waiter]

    @property
    def expected_seconds(self) -> float:
        """The time of the call, which is infinite until its server has answered a request."""
        return self.record.expected_seconds(self.call, self.engine.stats.latency)

    @property
    def timeout_seconds(self) -> float:
        """How long the call, and each of its checks, may take."""
        seconds = self.record.timeout_seconds(self.call, self.engine.stats.latency)
        return min(seconds, self.service.timeout_seconds or inf)

    def count_reachable_members(self, now: float) -> int:
        """Return the size to which such calls would grow if enough requests waited."""
        first = self.call.parts[0]
        limits = self.record.learned_limits(_max_inputs(self.service), _target_seconds(self.service))
        return self.kind.model.ceiling.restrict(limits, self.engine.server, first, now).count_fitting(first)


def plan_call(service: Service, engine: Engine, part: Part, now: float) -> CallPlan | None:
    """Plan the call of a request that has got a slot. Return None if it goes alone, and count what has prevented it."""
    queue = service.hold_queue
    unclaimed = [(each, each.part) for each in queue.waiters if each.part and each not in queue.ledger.claims]
    similar = [(each, other) for each, other in unclaimed if other.kind == part.kind]
    if similar:
        kind = service.combiner.keep_record(part)
        record = kind.servers.get(engine.server) or kind.servers.setdefault(engine.server, ServerRecord())
        slots = max(queue.ledger.predictions, 1)
        waiting = Queue(len(similar), queue.waiters_per_slot, slots, queue.fair_call_members)
        max_members = kind.admit_members(record, waiting, now)
        if not max_members:
            return None
        limits = record.next_limits(part, _max_inputs(service), _target_seconds(service))
        limits = kind.model.ceiling.restrict(limits, engine.server, part, now)
        call = CombinedCall(part, kind.model.ceiling.avoid_second_trial(limits, part))
        if members := call.choose(similar, max_members):
            return CallPlan(service, engine, kind, record, call, members)
    reason = explain_separation(part.kind, (other.kind for _, other in unclaimed))
    if reason and queue.waiters_per_slot:
        service.combiner.report_obstacle(reason)
    return None


def size_job_window(service: Service, engine: Engine, part: Part) -> None:
    """Have as many jobs wait for each slot as the next call can take, and enough for a trial."""
    record = service.combiner.find_record(engine.server, part) or ServerRecord()
    members = record.next_limits(part, _max_inputs(service), _target_seconds(service)).count_fitting(part)
    least_members = TRIAL_MEMBERS if record.checks.has_passed else UNCHECKED_JOB_WINDOW
    service.hold_queue.jobs.per_slot = max(members, least_members)


def _max_inputs(service: Service) -> int:
    return service.pool.settings.combine_limit or DEFAULT_COMBINE_LIMIT


def _target_seconds(service: Service) -> float:
    """Return the time within which the user wants a response."""
    return min(service.pool.target_seconds, service.timeout_seconds or inf)
