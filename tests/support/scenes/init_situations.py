"""Situations in which the autoscaler runs with the policy that `trimtab init` writes, mostly without token metrics."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any, NamedTuple

from support.scenes.faulty_services import (
    BalancedService,
    ClientResult,
    NewNodes,
    OutOfMemory,
    PinnedConnections,
    RandomCrashes,
    RandomService,
    run_on,
)

from lab.models.servers.profile import ServerProfile
from lab.simulations.scaling.init_policy import TrimtabFromInit
from lab.simulations.scaling.profiles import (
    PROFILES,
    TEI_BOUNDS,
    WORK_UNITS,
    batching_server,
    embedding_server,
    gpu_web_server,
    job_server,
)
from lab.simulations.scaling.scene import HOUR, Load, Mix, Result, Scene, ramp, tick_times
from lab.simulations.scaling.service import ALLOWED_VIOLATION_RATIO, SYNC_SECONDS
from trimtab_common.policy.scaling_section import Scaling


class Check(NamedTuple):
    """A measured value and the most that it may be."""

    name: str
    value: float
    limit: float


class TrimtabWithSchedules(TrimtabFromInit):
    """The controller after the user has added `scaling.schedules` to the policy from `init`."""

    def __init__(self, scene: Scene, schedules: Sequence[Mapping[str, Any]]) -> None:
        super().__init__(scene)
        spec = self._policy.spec
        assert spec.scaling is not None
        stated = {name: getattr(spec.scaling, name) for name in spec.scaling.model_fields_set}
        scaling = Scaling.model_validate(stated | {"schedules": schedules})
        self._policy = self._policy.model_copy(update={"spec": spec.model_copy(update={"scaling": scaling})})


@dataclass(frozen=True)
class InitSituation:
    """A scene, the service that it runs on, and its expected result. A limit of None is not checked.

    Args:
        fixed_replicas: the size of the control, which was chosen in hindsight.
        max_hours_ratio: the most replica-hours of the whole run, relative to the control's.
        max_miss_ratio: the most late or lost requests, among those sent after `misses_from`.
        max_peak: the most replicas at any time.
        ready_by: (time, replicas) that must be ready by then.
    """

    scene: Scene
    fixed_replicas: int
    service: type[BalancedService] = RandomService
    max_hours_ratio: float | None = None
    max_miss_ratio: float | None = ALLOWED_VIOLATION_RATIO
    misses_from: float = 0.0
    max_peak: int | None = None
    schedules: Sequence[Mapping[str, Any]] = ()
    ready_by: tuple[float, int] | None = None
    seeds: tuple[int, ...] = (1,)

    def run(self, seed: int = 1) -> ClientResult:
        """Return a run under Trimtab."""
        scene = replace(self.scene, seed=seed)
        scaler = TrimtabWithSchedules(scene, self.schedules) if self.schedules else TrimtabFromInit(scene)
        return run_on(self.service, scene, scaler)

    def checks(self, results: Sequence[Result]) -> list[Check]:
        """Compare Trimtab's runs with the limits: the mean of the misses and the hours, and the worst of the rest."""
        checks = []
        if self.max_miss_ratio is not None:
            miss_ratio = fmean(result.between(self.misses_from).miss_ratio for result in results)
            checks.append(Check("miss_%", 100.0 * miss_ratio, 100.0 * self.max_miss_ratio))
        if self.max_hours_ratio is not None:
            hours_ratio = fmean(fmean(result.replicas) for result in results) / self.fixed_replicas
            checks.append(Check("hours relative to the fixed fleet", hours_ratio, self.max_hours_ratio))
        if self.max_peak is not None:
            checks.append(Check("peak replicas", max(max(result.replicas) for result in results), self.max_peak))
        if self.ready_by is not None:
            at, replicas = self.ready_by
            tick = round(at / SYNC_SECONDS) - 1
            ready = min(result.ready[tick] for result in results if isinstance(result, ClientResult))
            checks.append(Check("scheduled replicas that are late", max(replicas - ready, 0), 0))
        return checks


def tokenless_loads(
    hours: float, rps: Callable[[float], float], cost: Callable[[float], float] = lambda _: 1.0
) -> list[Load]:
    """Return the ticks of a server without tokens, from its rate and its relative request cost over time."""
    return [Load(rps(at), Mix(0.0, WORK_UNITS * cost(at))) for at in tick_times(hours * HOUR)]


def _slot_server(request_seconds: float, slo_seconds: float, slots: int) -> ServerProfile:
    """Return a server with TEI's metrics that runs `slots` requests at once, and queues the rest."""
    server = job_server(request_seconds, slo_seconds)
    return replace(server, preset="tei", max_batch_size=slots, latency_bounds=TEI_BOUNDS)


def gpu_behind_fastapi() -> InitSituation:
    """Triple the load of a GPU model that uses a tenth of its CPU when it is full, and has no queue metric."""
    loads = tokenless_loads(2.0, lambda at: 1.5 + 3.0 * ramp(at, HOUR / 2, HOUR))
    scene = Scene(gpu_web_server(4.0, 20.0, slots=4, cpu_when_full=0.1), loads, 3, min_replicas=3, max_replicas=20)
    return InitSituation(scene, fixed_replicas=7, max_hours_ratio=1.0)


def batching_gpu_looks_full() -> InitSituation:
    """Triple the load of a batching model, whose GPU is always busy although three replicas suffice throughout."""
    loads = tokenless_loads(2.5, lambda at: 2.0 + 4.0 * ramp(at, HOUR / 2, HOUR))
    scene = Scene(batching_server(2.4, 12.0, batch_size=16, batch_seconds=5.0), loads, 3)
    return InitSituation(scene, fixed_replicas=3, max_hours_ratio=1.3)


def requests_get_dearer() -> InitSituation:
    """Double the cost of embedding requests within half an hour. The server batches them, so none waits."""
    loads = tokenless_loads(2.5, lambda _: 3.0, lambda at: 1.0 + ramp(at, HOUR / 2, HOUR / 2))
    scene = Scene(embedding_server(1.8, 8.0), loads, 7)
    return InitSituation(scene, 20, BalancedService, max_hours_ratio=1.0, misses_from=1.5 * HOUR)


def crashes_under_load() -> InitSituation:
    """Double the load of servers that run out of memory. Requests that die with them show in no metric."""
    loads = tokenless_loads(2.0, lambda at: 3.0 + 3.0 * ramp(at, HOUR / 2, 600.0))
    scene = Scene(_slot_server(4.0, 15.0, slots=32), loads, 5, startup_seconds=120.0, min_replicas=2)
    return InitSituation(scene, 10, OutOfMemory, max_hours_ratio=1.5, misses_from=HOUR)


def crashes_at_any_load() -> InitSituation:
    """Crash each server every 20 minutes on average, which no number of replicas prevents."""
    loads = tokenless_loads(4.0, lambda _: 2.0)
    scene = Scene(_slot_server(4.0, 20.0, slots=4), loads, 4, startup_seconds=120.0, min_replicas=4)
    return InitSituation(scene, 4, RandomCrashes, max_miss_ratio=None, max_peak=20)


def waiting_for_nodes() -> InitSituation:
    """Schedule replicas twice. The first window shows that new pods wait for a node, so the second must be on time."""
    loads = tokenless_loads(2.1, lambda _: 0.5)
    scene = Scene(_slot_server(4.0, 20.0, slots=4), loads, 9, startup_seconds=60.0, min_replicas=9)
    schedules = [
        {"name": "first", "from": "00:30", "to": "00:50", "timezone": "UTC", "minReplicas": 12},
        {"name": "second", "from": "01:45", "to": "02:30", "timezone": "UTC", "minReplicas": 12},
    ]
    return InitSituation(scene, 12, NewNodes, schedules=schedules, ready_by=(1.75 * HOUR + 60.0, 12))


def replicas_without_traffic() -> InitSituation:
    """Overload four LLM servers whose clients never connect to a new one."""
    profile = replace(PROFILES["few"], itl_slo_seconds=0.25, queue_timeout_seconds=30.0)
    loads = [Load(1.5 + 2.0 * ramp(at, HOUR / 4, HOUR / 2), Mix(1000.0, 400.0)) for at in tick_times(2.0 * HOUR)]
    return InitSituation(
        Scene(profile, loads, 4, min_replicas=4), 4, PinnedConnections, max_miss_ratio=None, max_peak=8
    )


def _waiting_for_dependency(hours: float, slowdown: Callable[[float], float], max_peak: int) -> InitSituation:
    """Return a situation whose servers never queue, so that their latency is that of a dependency."""
    profile = gpu_web_server(2.0, 5.0, slots=256, cpu_when_full=0.9)
    loads = tokenless_loads(hours, lambda _: 3.0, slowdown)
    scene = Scene(profile, loads, 3, startup_seconds=60.0, min_replicas=3, max_replicas=40)
    return InitSituation(scene, fixed_replicas=3, max_miss_ratio=None, max_peak=max_peak)


def slow_dependency() -> InitSituation:
    """Make a dependency four times slower for good."""
    return _waiting_for_dependency(3.0, lambda at: 4.0 if at > HOUR / 2 else 1.0, max_peak=10)


def intermittent_dependency() -> InitSituation:
    """Make a dependency five times slower for 5 of every 20 minutes, so that added replicas always seem to help."""
    return _waiting_for_dependency(4.0, lambda at: 5.0 if at % 1200.0 > 900.0 else 1.0, max_peak=15)


INIT_SITUATIONS = {
    make.__name__.replace("_", "-"): make()
    for make in (
        gpu_behind_fastapi,
        batching_gpu_looks_full,
        requests_get_dearer,
        crashes_under_load,
        crashes_at_any_load,
        waiting_for_nodes,
        replicas_without_traffic,
        slow_dependency,
        intermittent_dependency,
    )
}
