"""The HPA model produces the same replica counts and condition reasons as the real HPA controller."""

import itertools
import time
from dataclasses import dataclass
from datetime import datetime

import acceptance_world
import pytest
from plugins.planes import HPA_STABILIZATION_SECONDS, HPA_SYNC_SECONDS, fresh_namespace
from support.eventually import eventually
from support.objects import Paths, deployment, hpa, utilization

from lab.cluster.binaries import find_binaries
from trimtab_controller.hpa_model.behavior import Behavior, Direction, History, RatePolicy, Select
from trimtab_controller.hpa_model.replica_calculator import (
    AverageValue,
    Failed,
    Pod,
    PodMetric,
    PodsAverage,
    Replicas,
    Timing,
    Utilization,
)
from trimtab_controller.hpa_model.sync import Controller, Hpa, SyncInputs, sync

# As the cluster of the tests runs its controller manager.
CONTROLLER = Controller(
    Timing(
        sync=HPA_SYNC_SECONDS,
        downscale_stabilization=HPA_STABILIZATION_SECONDS,
        cpu_initialization=1.0,
        initial_readiness_delay=1.0,
    )
)
GIB = 2**30
ONE_EACH = Direction((RatePolicy("Pods", 1, 1.0),), 0.0)
STILL = Direction((RatePolicy("Pods", 1, 1.0),), 0.0, Select.DISABLED)
UNREADABLE = AverageValue(1000)
"""An External metric: nobody serves that API here, so the controller cannot read it."""


@dataclass(frozen=True)
class Case:
    """`cpu` is cores per pod, None for a pod without numbers; one number is for all pods, new ones too."""

    replicas: int
    cpu: float | tuple[float | None, ...]
    sizes: list[int]
    bounds: tuple[int, int] = (1, 10)
    memory_gib: float = 0.0
    metrics: tuple = (Utilization(70),)
    behavior: Behavior | None = None
    pending: int = 0
    compared_steps: int | None = None
    """How many sizes are compared, if later ones depend on which pods the ReplicaSet happens to remove."""

    def core(self, index):
        return self.cpu if isinstance(self.cpu, float) else self.cpu[index] if index < len(self.cpu) else None


CASES = {
    "at-target": Case(3, 0.7, []),
    "in-tolerance": Case(3, 0.77, []),
    "percent-is-cut": Case(3, 0.779, []),
    "just-above": Case(4, 0.78, [5], bounds=(1, 5)),
    "double-at-most": Case(2, 3.0, [4], bounds=(2, 4)),
    "four-at-least": Case(1, 4.0, [4], bounds=(1, 4)),
    "average-of-unequal": Case(3, (2.0, 0.3, 0.3), [4], bounds=(1, 4)),
    "missing-up-holds": Case(4, (1.4, 1.4, None, None), []),
    "missing-up-less": Case(4, (1.9, 1.9, 1.9, None), [8], bounds=(1, 8)),
    "missing-down-holds": Case(4, (0.6, 0.6, None, None), []),
    "missing-down-less": Case(4, (0.1, 0.1, 0.1, None), [2], compared_steps=1),
    "pending-up-holds": Case(2, 1.05, [], pending=1),
    "pending-up-less": Case(2, (2.4, 2.4), [6], pending=1, bounds=(1, 6), behavior=Behavior()),
    "larger-of-two": Case(
        2, 0.1, [4], memory_gib=1.6, bounds=(1, 4), metrics=(Utilization(70), Utilization(80, "memory"))
    ),
    "average-value": Case(2, 0.75, [3], metrics=(PodsAverage(500, "cpu"),), bounds=(1, 3)),
    "down-waits": Case(4, 0.1, [1]),
    "down-at-once": Case(4, 0.1, [1], behavior=Behavior(down=Direction((RatePolicy("Percent", 100, 1.0),), 0.0))),
    "down-one-by-one": Case(4, 0.1, [3, 2], bounds=(2, 10), behavior=Behavior(down=ONE_EACH)),
    "down-by-half": Case(4, 0.1, [2, 1], behavior=Behavior(down=Direction((RatePolicy("Percent", 50, 2.0),), 0.0))),
    "never-down": Case(4, 0.1, [], behavior=Behavior(down=STILL)),
    "up-one-by-one": Case(1, 2.0, [2, 3, 4], bounds=(1, 4), behavior=Behavior(up=ONE_EACH)),
    "never-up": Case(2, 2.0, [], behavior=Behavior(up=STILL)),
    "own-tolerance": Case(3, 0.9, [], behavior=Behavior(up=Direction(ONE_EACH.policies, 0.0, tolerance=0.5))),
    "at-max": Case(4, 2.0, [], bounds=(1, 4)),
    "below-min-at-once": Case(2, 0.1, [6], bounds=(6, 10), behavior=Behavior(up=STILL)),
    "one-of-two-fails-up": Case(2, 3.0, [4], bounds=(2, 4), metrics=(UNREADABLE, Utilization(70))),
    "one-of-two-fails-same": Case(3, 0.7, [], metrics=(Utilization(70), UNREADABLE)),
    "one-of-two-fails-down": Case(4, 0.1, [], metrics=(Utilization(70), UNREADABLE)),
    "all-fail": Case(3, 3.0, [], metrics=(UNREADABLE,)),
    "above-max-at-once": Case(5, 0.75, [2], bounds=(1, 2), behavior=Behavior(down=STILL)),
}


def modelled(case):
    """The sizes and the first sync's reasons, with new pods ready at once."""
    history, replicas, sizes, first = History(), case.replicas, [], None
    rules = Hpa(case.metrics, *case.bounds, case.behavior)
    for second in range(12):
        alive = [Pod(f"{i:02}") for i in range(replicas)]
        cores = {p.name: case.core(i) for i, p in enumerate(alive)}
        waiting = [Pod(f"pending{i}", "Pending", ready=None, started_at=None) for i in range(case.pending)]
        reads, pods = [], ()
        for metric in case.metrics:
            if metric is UNREADABLE:
                reads.append(Failed("nobody serves it"))
                continue
            memory = metric.resource == "memory"
            used = {n: case.memory_gib if memory else c for n, c in cores.items() if c is not None}
            reads.append({n: PodMetric(round(1000 * amount)) for n, amount in used.items()})
        pods = tuple(Pod(p.name, p.phase, p.ready, started_at=p.started_at) for p in [*alive, *waiting])
        seen = SyncInputs(Replicas(replicas, replicas), pods, tuple(reads))
        done, history = sync(rules, seen, history, at=1000.0 + second, controller=CONTROLLER)
        first = first or done
        if done.desired != replicas:
            replicas = done.desired
            sizes.append(replicas)
    return sizes[: case.compared_steps], first


def manifest(name, case):
    made = hpa(name, *case.bounds, cpu=None, memory=None)
    made["spec"]["metrics"] = [written(metric) for metric in case.metrics]
    if case.behavior is not None:
        sides = {"scaleUp": case.behavior.up, "scaleDown": case.behavior.down}
        made["spec"]["behavior"] = {key: rules(side) for key, side in sides.items()}
    return made


def written(metric):
    if isinstance(metric, Utilization):
        return utilization(metric.resource, metric.percent)
    target = {"type": "AverageValue", "averageValue": f"{metric.target_milli}m"}
    if metric is UNREADABLE:
        return {"type": "External", "external": {"metric": {"name": "nobody-serves-it"}, "target": target}}
    return {"type": "Resource", "resource": {"name": metric.resource, "target": target}}


def rules(side):
    policies = [{"type": p.kind, "value": p.value, "periodSeconds": int(p.period_seconds)} for p in side.policies]
    fields = {"policies": policies, "selectPolicy": side.select.value}
    if side.window_seconds is not None:
        fields["stabilizationWindowSeconds"] = int(side.window_seconds)
    if side.tolerance is not None:
        fields["tolerance"] = str(side.tolerance)
    return fields


@pytest.fixture(scope="module")
def fleets(cluster):
    """One Deployment for each case, its pods ready and its numbers told before its HPA is there."""
    if not cluster.has_controllers:
        pytest.skip(find_binaries().note)
    with cluster.run_hpa_controller(), fresh_namespace(cluster) as namespace:
        api, paths = cluster.api(), Paths(namespace)
        for name, case in CASES.items():
            api.post(paths.deployments, deployment(name, case.replicas))
            for index in range(case.pending):
                gated = deployment(name)["spec"]["template"]
                gated["metadata"]["name"] = f"pending-{name}-{index}"
                gated["spec"]["schedulingGates"] = [{"name": "test/never"}]
                api.post(paths.pods, gated)
        expected = sum(case.replicas for case in CASES.values())

        def ready():
            statuses = [d.get("status", {}) for d in api.get(paths.deployments)["items"]]
            return sum(status.get("readyReplicas", 0) for status in statuses) == expected

        eventually(ready)
        # The controller ignores the CPU of pods that have only just started.
        statuses = [pod["status"] for pod in api.get(paths.pods)["items"] if pod["status"]["phase"] == "Running"]
        last_start = max(datetime.fromisoformat(status["startTime"]) for status in statuses).timestamp()
        eventually(lambda: time.time() > last_start + CONTROLLER.timing.cpu_initialization)
        by_name = {}
        for pod in sorted(api.get(paths.pods)["items"], key=lambda p: p["metadata"]["name"]):
            by_name.setdefault(pod["metadata"]["labels"]["app"], []).append(pod["metadata"]["name"])
        for name, case in CASES.items():
            order = {pod: index for index, pod in enumerate(p for p in by_name[name] if p.startswith(name))}

            def cores(pod, case=case, order=order):
                return case.core(order.get(pod, len(order)))

            cluster.metrics.set(namespace, f"{name}-*", cores, case.memory_gib * GIB)
        with acceptance_world.History(cluster, paths.hpas, paths.deployments) as history:
            for name, case in CASES.items():
                api.apply(f"{paths.hpas}/{name}", manifest(name, case), "trimtab")
            yield history


def states(history, kind, name):
    return [thing for _, thing in history.states() if (thing["kind"], thing["metadata"]["name"]) == (kind, name)]


def sizes(history, name):
    """Return every size that the controller has set, in order."""
    counts = [CASES[name].replicas, *(thing["spec"]["replicas"] for thing in states(history, "Deployment", name))]
    changes = [after for before, after in itertools.pairwise(counts) if after != before]
    return changes[: CASES[name].compared_steps]


def first_reasons(history, name):
    """Return the reasons that the controller gave in its first sync, by condition; None before that sync."""
    for thing in states(history, "HorizontalPodAutoscaler", name):
        if conditions := thing.get("status", {}).get("conditions"):
            return {condition["type"]: condition["reason"] for condition in conditions}
    return None


def agree(first, found):
    """Check that the controller reports the model's reasons. A failed sync keeps two and names the metric."""
    if first.active == "Failed":
        return found["ScalingActive"] == "FailedGetExternalMetric" and found["AbleToScale"] == "SucceededGetScale"
    return found == {"ScalingActive": first.active, "AbleToScale": first.able, "ScalingLimited": first.limited}


@pytest.mark.parametrize("name", CASES)
def test_hpa_model_matches_the_real_controller(fleets, name):
    case = CASES[name]
    expected, first = modelled(case)
    assert expected == case.sizes, "the model"
    reasons = eventually(lambda: first_reasons(fleets, name))
    if not first.rescaled:
        assert agree(first, reasons), (first, reasons)
    eventually(lambda: len(sizes(fleets, name)) >= len(expected))
    assert sizes(fleets, name) == expected
