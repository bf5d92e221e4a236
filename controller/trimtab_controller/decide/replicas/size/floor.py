"""A lower bound on the replica count with its reason, and what it is computed from."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from trimtab_controller.decide.replicas.measure.load import Load
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.reason import Reason
from trimtab_controller.model.replicas_state import CapacityModel


@dataclass(frozen=True, slots=True)
class Floor:
    """A minimum number of replicas, and why they are needed."""

    replicas: int
    reason: Reason


class Tick(NamedTuple):
    """What every floor may read."""

    view: ServiceView
    load: Load
    model: CapacityModel


def highest_floor(floors: Iterable[Floor | None]) -> Floor | None:
    """Return the floor with the most replicas, the first among equals, or None if there is none."""
    return max((f for f in floors if f is not None), key=lambda f: f.replicas, default=None)
