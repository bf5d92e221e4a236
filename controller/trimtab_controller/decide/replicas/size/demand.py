"""The demand: the replicas that the arriving load needs. Every sizing method returns it in this form."""

from dataclasses import dataclass, replace
from typing import NamedTuple

from trimtab_common.policy.scaling_section import Scaling
from trimtab_controller.decide.replicas.size.floor import Floor
from trimtab_controller.model.plan import DemandCalculation, ReplicaCapacity
from trimtab_controller.model.reason import Reason
from trimtab_controller.model.replicas_state import RecentDemandState

MAX_REPLICAS = 1_000_000
"""Keeps the result finite. The policy's ceiling is far lower."""
STABILIZATION_SECONDS = 300.0
"""How long a new replica serves at least. It is the HPA's default stabilization window."""


class RecentPeak(NamedTuple):
    """The replicas for the highest load of a window, with a margin; None if no replica may be removed."""

    replicas: int | None
    window_seconds: float


class HoldRequest(NamedTuple):
    """What the hold needs to know of the demand.

    Args:
        lasting_replicas: the replicas that stay for a while once they are needed, unlike those for a passing backlog.
        explained_replicas: the replicas that the current load explains. Keeping more needs a reason.
        evidence: what the reserve adds to that reason.
    """

    lasting_replicas: int
    peak: RecentPeak
    explained_replicas: int
    evidence: Reason | None = None


@dataclass(frozen=True, slots=True)
class DemandEstimate:
    """The replicas that the load needs.

    Args:
        floor: the replicas for the forecast load; None if the capacity of a replica is unknown.
        missing: which data is missing, so that the floor may be too low; empty if none is.
        state: the recent peak, for the next tick.
        min_replicas_for_load: the fewest replicas that can serve the current arrival rate.
        stabilization_reason: why more replicas than the floor are kept, if they are.
        in_flight_target: how many requests one replica should have in flight, if that is known.
        due_jobs_floor: the replicas that deferred jobs need, including those for the other requests.
        calculation: how the arriving work becomes replicas, for reports.
        capacity: the requests/s that one replica sustains; None if that is unknown.
        load_replicas: the floor without the reserve, and with the forecast load not rounded up.
        peak_replicas: the replicas that the recent peak fills, not rounded up either.
        held: why the floor is lower than the load asks for, if that deserves a hold.
        hold: None if the capacity is unknown, so that the kept replicas stay as they are.
    """

    floor: Floor | None
    missing: str
    state: RecentDemandState
    min_replicas_for_load: int = 0
    stabilization_reason: Reason | None = None
    in_flight_target: float | None = None
    due_jobs_floor: Floor | None = None
    calculation: DemandCalculation | None = None
    capacity: ReplicaCapacity | None = None
    load_replicas: float = 0.0
    peak_replicas: float = 0.0
    held: Reason | None = None
    hold: HoldRequest | None = None

    @property
    def is_complete(self) -> bool:
        """Return whether the floor is known, and rests on data from every replica."""
        return self.floor is not None and not self.missing

    def staying_replicas(self, rules: Scaling, *floors: Floor | None) -> int:
        """Return the replicas that the policy, the hold and these floors keep in any case."""
        return max(rules.min.floor, self.state.stabilized_replicas, *(floor.replicas for floor in floors if floor))

    def in_tasks(self) -> DemandEstimate:
        """Return the estimate with its reports in the unit of workers. A calculation in tokens stays as it is."""
        calculation = self.calculation
        if calculation is not None and calculation.unit == "requests/s":
            calculation = replace(calculation, unit="tasks/s")
        return replace(self, calculation=calculation, capacity=self.capacity and replace(self.capacity, unit="tasks/s"))
