"""What a way to size a fleet provides."""

from typing import Protocol

from trimtab_controller.decide.replicas.measure.load import Load
from trimtab_controller.decide.replicas.measure.saturation import Pressure
from trimtab_controller.decide.replicas.plan.bounds import Assessment
from trimtab_controller.decide.replicas.size.demand import DemandEstimate
from trimtab_controller.decide.replicas.size.floor import Tick
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.replicas_state import FloorStates, ReplicasState


class SizingMethod(Protocol):
    """One way to size a fleet. The hold and the plan are the same for all."""

    def measure(self, view: ServiceView, states: FloorStates) -> Load:
        """Return the load that this method answers with replicas."""

    def size(self, tick: Tick, state: ReplicasState) -> tuple[DemandEstimate, ReplicasState]:
        """Return the replicas that the load needs, and the next state."""

    def assess(self, tick: Tick, state: ReplicasState, demand: DemandEstimate, pressure: Pressure) -> Assessment:
        """Return all that argues for more or fewer replicas: the demand after the hold, and the method's floors."""
