"""Compare how soon a fleet scales up with and without admission control.

A fleet runs in a closed loop at a light load, which then steps to a multiple of its capacity. Both runs get the same
requests and the same policy. The result is the time until enough replicas for the new load have been requested.
"""

from dataclasses import dataclass
from functools import partial
from math import ceil, inf
from typing import Any, NamedTuple

from support.scenes.gateway import AdmittingService, LimitedService, LlmService

from lab.models.servers.profile import ServerProfile
from lab.simulations.scaling.profiles import PROFILES
from lab.simulations.scaling.scalers import DesiredReplicas, Trimtab, TrimtabOverKeda
from lab.simulations.scaling.service import SYNC_SECONDS, Observation, Service, simulate_scaling
from lab.simulations.scaling.traces import Trace
from trimtab_controller.hpa_model.replica_calculator import Metric, Read
from trimtab_controller.model.snapshot import Known

REPLICAS = 4
BASE_LOAD = 0.6
"""The load before the step, as a share of the capacity of `REPLICAS`."""
STEP_AT = 600.0
SECONDS_AFTER_STEP = 300.0


@dataclass(frozen=True)
class Setup:
    """One way to scale a fleet.

    Args:
        per_instance: the concurrency limit per replica; None for an LLM's admission rule.
        follows_demand: whether the policy keeps `demand`.
    """

    fleet: str
    scaler: Any
    per_instance: int | None = None
    follows_demand: bool = True


STEERED_KEDA = partial(TrimtabOverKeda, target=24)
SETUPS = {
    "llm-demand": Setup("cache", Trimtab),
    "llm-desired-replicas": Setup("cache", DesiredReplicas),
    "llm-keda-running": Setup("cache", STEERED_KEDA, follows_demand=False),
    "web-cpu-hpa": Setup("web", Trimtab, per_instance=2, follows_demand=False),
}


class StepResponse(NamedTuple):
    """How a fleet reacted to the step. Times are seconds after it, and infinite if that never happened."""

    first_seconds: float
    enough_seconds: float
    most_replicas: int
    violation_ratio: float


def run_step(
    name: str,
    load_factor: float,
    seed: int,
    *,
    admission: bool,
    reports: bool = True,
    seconds: float = SECONDS_AFTER_STEP,
) -> StepResponse:
    """Simulate one setup through a load step.

    Args:
        reports: whether the controller sees the gateway's counters.
        seconds: how long the run continues after the step.
    """
    setup = SETUPS[name]
    profile = PROFILES[setup.fleet]
    capacity_rps = REPLICAS * replica_capacity_rps(profile)
    times = [0.0, STEP_AT, STEP_AT + 1.0, STEP_AT + seconds]
    trace = Trace("step", times, [BASE_LOAD, BASE_LOAD, load_factor, load_factor], capacity_rps)

    def edit_spec(spec: dict[str, Any]) -> None:
        spec["scaling"]["minReplicas"] = REPLICAS
        if not setup.follows_demand:
            spec["scaling"]["demand"] = None
        if setup.per_instance is not None:
            spec["concurrency"]["perInstance"] = setup.per_instance
        if admission:
            spec["admission"] = {}

    trimtab = setup.scaler(profile, SYNC_SECONDS, edit_spec=edit_spec)
    gateway: AdmittingService
    if setup.per_instance is None:
        gateway = LlmService(profile, SYNC_SECONDS, seed)
    else:
        gateway = LimitedService(profile, SYNC_SECONDS, seed, setup.per_instance)

    def scaler(observation: Observation) -> tuple[int, int, Metric, Read]:
        if admission and reports:
            trimtab.admission = Known(gateway.counters())
        low, high, metric, read = trimtab(observation)
        # Both runs meet the step with the same fleet.
        return (REPLICAS, REPLICAS, metric, read) if observation.at <= STEP_AT else (low, high, metric, read)

    service = gateway if admission else Service(profile, SYNC_SECONDS, seed)
    outcome = simulate_scaling(trace, profile, scaler, initial_replicas=REPLICAS, seed=seed, service=service)
    replicas = outcome.replicas[round(STEP_AT / SYNC_SECONDS) :]
    first, enough = (_seconds_until(replicas, count) for count in (REPLICAS + 1, ceil(REPLICAS * load_factor)))
    return StepResponse(first, enough, max(replicas), outcome.violation_ratio)


def replica_capacity_rps(profile: ServerProfile) -> float:
    """Return an LLM server's throughput at its SLO, or a web server's at full CPU usage."""
    return 1.0 / (profile.output_tokens * profile.step_seconds[1]) if profile.cpu_cores else profile.knee.rps


def _seconds_until(replicas: list[int], count: int) -> float:
    """Return when this many replicas were first requested, given the count before each sync."""
    return next((SYNC_SECONDS * sync for sync, running in enumerate(replicas) if running >= count), inf)
