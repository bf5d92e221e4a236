"""Two Deployments under the same load: one with a managed HPA, one with an unmanaged copy of it."""

import itertools
import math

from acceptance_world import History, repeat_until, version_of
from support.objects import hpa

STEERED, PLAIN = "web", "plain"
STEPS = {"replicas": 2, "every": "1s", "lowerEvery": "2s"}
SLO_SECONDS = 0.5
PER_CORE = 20.0
"""Requests/s that a core serves."""


class Twin:
    """Requests as cores: each Deployment gets the same, spread over its ready pods.

    Args:
        world: with the Deployment `web`, whose policy is written by the test.
    """

    def __init__(self, world, replicas=2, least=2, most=10):
        self.world = world
        self.cores = 0.5 * replicas
        self.load_changes = []
        """The resourceVersion at which each change of the load was made."""
        for name in (STEERED, PLAIN):
            world.deploy(name, replicas)
            world.kubectl("apply", body=hpa(name, least=least, most=most, memory=None))
            world.cluster.metrics.set(world.namespace, f"{name}-*", self._used(name), 0.5 * 2**30)

    def _used(self, name):
        return lambda _pod: min(self._cores_per_pod(name), 2.0)

    def _cores_per_pod(self, name):
        pods = self.world.cluster.kubelet.ready_pods(self.world.namespace)
        return self.cores / max(1, sum(pod.startswith(f"{name}-") for pod in pods))

    def look(self):
        """Bring how the steered pods fare up to date."""
        full = self._cores_per_pod(STEERED)
        response, full = 0.1 if full < 0.85 else 2 * SLO_SECONDS, min(full, 1.0)
        self.world.exporter.set((response, full, PER_CORE * full))

    def run(self, daemon, cores, until):
        """Ticks under a load until the condition holds."""
        if cores != self.cores:
            self.load_changes.append(version_of(self.world.api.get(self.world.paths.deployments)))
            self.cores = cores

        def step():
            self.look()
            daemon.tick()
            return until()

        repeat_until(step, lambda: (self.world.bounds(), self.runs(), daemon.decisions()[-1500:]))

    def runs(self):
        """(steered, plain) replicas asked for."""
        return self.world.replicas(STEERED), self.world.replicas(PLAIN)


class Counted(History):
    """A history of the twin's Deployments and HPAs."""

    def __init__(self, twin):
        world = twin.world
        self.load_changes = twin.load_changes
        self._first = {name: world.replicas(name) for name in (STEERED, PLAIN)}
        super().__init__(world.cluster, world.paths.deployments, world.paths.hpas)

    def replicas(self, name):
        """[(resourceVersion, replicas asked for)] of a Deployment, at each change up to now."""
        rows = [(0, self._first[name])]
        for kind, thing in self.states():
            if kind != "DELETED" and thing["kind"] == "Deployment" and thing["metadata"]["name"] == name:
                count = thing["spec"]["replicas"]
                if rows[-1][1] != count:
                    rows.append((version_of(thing), count))
        return rows

    def bounds(self):
        """[(min, max)] of the steered HPA, at each change."""
        rows = []
        for _, thing in self.states():
            if thing["kind"] == "HorizontalPodAutoscaler" and thing["metadata"]["name"] == STEERED:
                pair = thing["spec"]["minReplicas"], thing["spec"]["maxReplicas"]
                if not rows or rows[-1] != pair:
                    rows.append(pair)
        return rows


def in_steps(bounds, step=2):
    """Whether no bound moved by more than a step, nor crossed the other."""
    for before, after in itertools.pairwise(bounds):
        assert all(abs(b - a) <= step for a, b in zip(before, after, strict=True)), bounds
        assert after[0] <= after[1]


def compared(history):
    """Steered and plain replicas, once it is sure that nothing was stopped which the plain HPA kept."""
    steered, plain = history.replicas(STEERED), history.replicas(PLAIN)
    never_fewer_than_the_plain_one(history)
    in_steps(history.bounds())
    return steered, plain


def killed(rows):
    """Pods that were stopped: the sum of all steps down."""
    return sum(max(0, before - after) for (_, before), (_, after) in itertools.pairwise(rows))


def never_fewer_than_the_plain_one(history):
    """Assert that the steered Deployment never scaled in below where the plain one ended up under the same load."""
    steered = history.replicas(STEERED)
    plain = history.replicas(PLAIN)
    for (_, before), (version, after) in itertools.pairwise(steered):
        if after < before:
            load_ends = next((change for change in history.load_changes if change >= version), math.inf)
            kept = [count for changed, count in plain if changed <= load_ends][-1]
            assert after >= kept, (steered, plain, history.load_changes)


def hpa_writes(world):
    """Writes that the API server has counted on HPAs themselves, not on their status."""
    lines = world.api.call("GET", "/metrics").splitlines()
    counted = [line for line in lines if line.startswith("apiserver_request_total{") and 'subresource=""' in line]
    writes = [
        line
        for line in counted
        if 'resource="horizontalpodautoscalers"' in line
        if any(f'verb="{verb}"' in line for verb in ("APPLY", "PATCH", "POST", "PUT"))
    ]
    return sum(float(line.rpartition(" ")[2]) for line in writes)
