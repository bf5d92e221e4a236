"""Run each scaler on one day's requests, either behind a plain load balancer or behind the gateway's queue."""

from abc import ABC, abstractmethod
from bisect import bisect
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import cached_property
from math import ceil, inf
from operator import attrgetter
from statistics import fmean
from typing import Any

from lab.models.servers.server import Request
from lab.simulations.scaling.controls import Schedule
from lab.simulations.scaling.days.admission import AdmissionFleet
from lab.simulations.scaling.days.scenes import Route, ServerKind
from lab.simulations.scaling.init_policy import HPA_CPU_PERCENT, TrimtabFromInit
from lab.simulations.scaling.peers.controller import TrimtabBehindGateway
from lab.simulations.scaling.peers.fleet import Autoscaler, Fleet
from lab.simulations.scaling.peers.models import Fixed, FleetHpa
from lab.simulations.scaling.prometheus import latest_scrapes
from lab.simulations.scaling.scalers import pod_cpu_metrics
from lab.simulations.scaling.scene import Result, Scene, Totals
from lab.simulations.scaling.service import ALLOWED_VIOLATION_RATIO, SYNC_SECONDS, Observation, Scaler
from trimtab_controller.hpa_model.replica_calculator import AverageValue, Metric, Read, Utilization
from trimtab_controller.model.snapshot import Known, ServiceSnapshot

KEDA_WINDOW_SECONDS = 60.0
CPU_WINDOW_TICKS = 3
"""The period that `pod_cpu_metrics` averages over, so that the HPA sees the same noise on both routes."""
SLOTS = 1
"""Every server behind the gateway has one core or one GPU slot."""

type TunableRun = Callable[[int, float], Result]
"""Runs a scaler with a setting, until the day ends or it has more violations than given."""


class Simulation(ABC):
    """One day's requests. KEDA's targets are percentages of a replica's capacity.

    Args:
        previous_scene: the day before, if the trace has one.
    """

    def __init__(self, scene: Scene, kind: ServerKind, previous_scene: Scene | None = None) -> None:
        self.scene = scene
        self._previous_scene = previous_scene
        self._kind = kind
        self._requests = list(scene.requests())
        self._whole_runs: dict[tuple[TunableRun, int], Result] = {}

    def previous_day(self) -> Simulation:
        """Return the simulation of the day before."""
        assert self._previous_scene is not None
        return type(self)(self._previous_scene, self._kind)

    @cached_property
    def trimtab_result(self) -> Result:
        """The controller's run, which several comparisons need."""
        return self.run_trimtab()

    def try_setting(self, run: TunableRun, setting: int, max_miss_ratio: float) -> Result:
        """Run a scaler until it has certainly missed too much. A run that has lasted the whole day is not repeated."""
        result = self._whole_runs.get((run, setting)) or run(setting, ceil(max_miss_ratio * len(self._requests)))
        if len(result.replicas) == len(self.scene.loads):
            self._whole_runs[run, setting] = result
        return result

    @abstractmethod
    def run_trimtab(self) -> Result:
        """Run the controller with the policy of `init`."""

    @abstractmethod
    def run_hpa(self) -> Result:
        """Run the HPA on CPU alone."""

    @abstractmethod
    def run_fixed(self, replicas: int, max_violations: float = inf) -> Result:
        """Run a fleet that has this size from the start."""

    @abstractmethod
    def run_keda_on_rate(self, percent: int, max_violations: float = inf) -> Result:
        """Run KEDA on the load balancer's request rate."""

    def keda_triggers(self) -> dict[str, TunableRun]:
        """Return a run for each signal that KEDA can follow."""
        return {"rate": self.run_keda_on_rate}

    def meets_slo(self, result: Result, max_miss_ratio: float = ALLOWED_VIOLATION_RATIO) -> bool:
        """Return whether a run lasted the whole day, and missed at most this share."""
        return len(result.replicas) == len(self.scene.loads) and result.miss_ratio <= max_miss_ratio

    def _recent_load_milli(self, at: float) -> int:
        """Return the arrival rate in KEDA's window, in thousandths of a replica's capacity."""
        seconds = min(at, KEDA_WINDOW_SECONDS)
        first, last = (bisect(self._requests, edge, key=attrgetter("at")) for edge in (at - seconds, at))
        return round(1000.0 * (last - first) / seconds / self._kind.capacity_rps)


class DirectSimulation(Simulation):
    """A least-request load balancer sends each request at once, so requests wait in the servers."""

    def run_trimtab(self) -> Result:
        return self._run(self.scene, TrimtabFromInit(self.scene))

    def run_hpa(self) -> Result:
        return self._run_metric(Utilization(HPA_CPU_PERCENT), lambda seen: pod_cpu_metrics(seen, self.scene.profile))

    def run_fixed(self, replicas: int, max_violations: float = inf) -> Result:
        return self._run(replace(self.scene, initial_replicas=replicas), Schedule([replicas]), max_violations)

    def run_keda_on_rate(self, percent: int, max_violations: float = inf) -> Result:
        return self._run_metric(_target(percent), lambda seen: self._recent_load_milli(seen.at), max_violations)

    def keda_triggers(self) -> dict[str, TunableRun]:
        triggers = super().keda_triggers()
        if self._kind.capacity_running is not None:
            triggers["running"] = self._run_keda_on_running
        return triggers

    def _run_keda_on_running(self, percent: int, max_violations: float) -> Result:
        capacity = self._kind.capacity_running
        assert capacity is not None
        recent: deque[int] = deque(maxlen=round(KEDA_WINDOW_SECONDS / SYNC_SECONDS))

        def sample_load_milli(observation: Observation) -> int:
            recent.append(sum(scrape.running for scrape in latest_scrapes(observation.pods, observation.at)))
            return round(1000.0 * fmean(recent) / capacity)

        return self._run_metric(_target(percent), sample_load_milli, max_violations)

    def _run_metric(self, metric: Metric, read: Callable[[Observation], Read], max_violations: float = inf) -> Result:
        def scale(observation: Observation) -> tuple[int, int, Metric, Read]:
            return self.scene.min_replicas, self.scene.max_replicas, metric, read(observation)

        return self._run(self.scene, scale, max_violations)

    def _run(self, scene: Scene, scaler: Scaler, max_violations: float = inf) -> Result:
        # A server changes the requests that it runs.
        copies = (
            Request(each.at, each.input_tokens, each.output_tokens, each.output_tokens) for each in self._requests
        )
        return scene.run(scaler, max_violations, copies)


class GatewaySimulation(Simulation):
    """Requests wait for a slot in one queue. Under every scaler, idle pods stop first, and no request is cut."""

    _fleet_type: type[Fleet] = Fleet

    def run_trimtab(self) -> Result:
        return self._run(self.scene, _TrimtabBesideCpuHpa(self.scene))

    def run_hpa(self) -> Result:
        return self._run(self.scene, FleetHpa(_target(HPA_CPU_PERCENT), _CpuUsage().sample_milli))

    def run_fixed(self, replicas: int, max_violations: float = inf) -> Result:
        return self._run(replace(self.scene, initial_replicas=replicas), Fixed(), max_violations)

    def run_keda_on_rate(self, percent: int, max_violations: float = inf) -> Result:
        keda = FleetHpa(_target(percent), lambda fleet: self._recent_load_milli(fleet.at))
        return self._run(self.scene, keda, max_violations)

    def _run(self, scene: Scene, autoscaler: Autoscaler, max_violations: float = inf) -> Result:
        recorder = _Recorder(autoscaler)
        are_jobs = False
        fleet = self._fleet_type((scene, SLOTS, are_jobs), grace_seconds=inf)
        fleet.run(recorder, self._requests, max_violations)
        with_backlog = Totals(fleet.arrived, fleet.arrived - fleet.on_time)
        return Result(recorder.replicas, [*recorder.totals[:-1], with_backlog])


class AdmissionSimulation(GatewaySimulation):
    """The same queue refuses requests during an overload, under every scaler. A refusal is a miss."""

    _fleet_type = AdmissionFleet

    def run_trimtab(self) -> Result:
        return self._run(self.scene, _TrimtabWithAdmission(self.scene))


SIMULATIONS: dict[Route, type[Simulation]] = {
    Route.DIRECT: DirectSimulation,
    Route.GATEWAY: GatewaySimulation,
    Route.ADMISSION: AdmissionSimulation,
}


def _target(percent: int) -> AverageValue:
    """Return the target for a metric in thousandths of a replica."""
    return AverageValue(10 * percent)


class _Recorder:
    """Wraps an autoscaler, and notes the fleet's size and totals at each tick."""

    period_seconds = SYNC_SECONDS

    def __init__(self, autoscaler: Autoscaler) -> None:
        self._autoscaler = autoscaler
        self.replicas: list[int] = []
        self.totals = [Totals()]

    def __call__(self, fleet: Fleet) -> int:
        self.replicas.append(len(fleet.pods))
        self.totals.append(Totals(fleet.arrived, fleet.missed))
        return self._autoscaler(fleet)


class _CpuUsage:
    """The recent CPU usage of a fleet in which each running request occupies one core."""

    def __init__(self) -> None:
        self._samples = deque([(0.0, 0.0)], CPU_WINDOW_TICKS + 1)

    def sample_milli(self, fleet: Fleet) -> int:
        """Take this tick's sample, and return the usage in thousandths of one pod's CPU request."""
        self._samples.append((fleet.at, fleet.busy_seconds))
        since, busy_seconds = self._samples[0]
        cores = (fleet.busy_seconds - busy_seconds) / (fleet.at - since)
        return round(1000.0 * cores / fleet.scene.profile.cpu_cores)


class _TrimtabBesideCpuHpa(TrimtabBehindGateway):
    """The adopted HPA keeps scaling on CPU, as it does without the gateway."""

    def __init__(self, scene: Scene, **sections: Any) -> None:
        super().__init__(scene, SLOTS, **sections)
        self._cpu = _CpuUsage()

    def _read_hpa_metric(self, fleet: Fleet, /) -> tuple[AverageValue, int]:
        return _target(self._hpa.targets[0].percent), self._cpu.sample_milli(fleet)


class _TrimtabWithAdmission(_TrimtabBesideCpuHpa):
    """The policy also has `admission: {}`, so the controller reads the gateway's admission counters."""

    def __init__(self, scene: Scene) -> None:
        super().__init__(scene, admission={})

    def observe(self, fleet: Fleet) -> ServiceSnapshot:
        assert isinstance(fleet, AdmissionFleet)
        return replace(super().observe(fleet), admission=Known(fleet.counters))
