"""Runs the lab's KEDA stand-in beside a daemon, on the virtual clock of a `World`."""

from acceptance_world import repeat_until
from prometheus_client import generate_latest
from support.objects import scaled_object

from lab.cluster.keda import Keda
from lab.cluster.keda.scalers import TriggerError, fetch_loopback

SCALER = "web-scaler"
KEDA_HPA = f"keda-hpa-{SCALER}"
REFERENCE = {"kind": "ScaledObject", "name": SCALER}
METRICS_URL = "http://trimtab.trimtab:8080/metrics"
"""Stands for the daemon's metrics page, which is read from its registry without a request."""


def desired_replicas_trigger(world):
    """Return the trigger of docs/scaling-reference.md, which reads `trimtab_desired_replicas` from the daemon."""
    series = f'trimtab_desired_replicas{{policy="{world.key()}"}}'
    metadata = {"url": METRICS_URL, "format": "prometheus", "valueLocation": series, "targetValue": "1"}
    return {"type": "metrics-api", "metadata": metadata}


def prometheus_trigger(world, query, threshold, **fields):
    """Return a trigger that queries the world's Prometheus."""
    metadata = {"serverAddress": world.prometheus_url, "query": query, "threshold": str(threshold)}
    return {"type": "prometheus", "metadata": metadata, **fields}


class KedaDriver:
    """One ScaledObject for the Deployment `web`, and KEDA to reconcile it. A context manager.

    Attributes:
        daemon: the daemon that `poll` ticks and that serves METRICS_URL. With None, that URL is unreachable.
        seen: `trimtab_desired_replicas` at each `poll`; None where there was no series.
    """

    def __init__(self, world, daemon=None):
        self.world = world
        self.daemon = daemon
        self.seen = []
        self.operator = Keda(world.cluster, world.clock, namespace=world.namespace, fetch=self._fetch)
        self.path = f"{world.paths.scaled_objects}/{SCALER}"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.operator.close()

    def apply(self, **spec):
        """Apply and reconcile the ScaledObject. By default it polls the daemon at each tick, with no cooldown."""
        defaults = {"triggers": [desired_replicas_trigger(self.world)], "pollingInterval": 1, "cooldownPeriod": 0}
        self.world.kubectl("apply", body=scaled_object(SCALER, **{**defaults, **spec}))
        self.reconcile()

    def live(self):
        """Return the ScaledObject."""
        return self.world.api.get(self.path)

    def bounds(self):
        """Return (minReplicaCount, maxReplicaCount), with None for a field that is not set."""
        spec = self.live()["spec"]
        return spec.get("minReplicaCount"), spec.get("maxReplicaCount")

    def reconcile(self):
        """Let KEDA act once, without advancing the clock."""
        self.operator.reconcile()

    def poll(self):
        """Run one tick and one reconciliation, and return the workload's replica count."""
        self.daemon.tick()
        self.reconcile()
        registry = self.daemon.app.metrics.registry
        self.seen.append(registry.get_sample_value("trimtab_desired_replicas", {"policy": self.world.key()}))
        return self.world.replicas()

    def poll_until(self, condition):
        """Poll until the condition holds for the workload's replica count."""
        repeat_until(lambda: condition(self.poll()), self.daemon.describe)

    def _fetch(self, url, params):
        if url != METRICS_URL:
            return fetch_loopback(url, params)
        daemon = self.daemon
        if daemon is None:
            raise TriggerError("the daemon is not running")
        return generate_latest(daemon.app.metrics.registry).decode()
