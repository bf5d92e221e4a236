"""Runs KEDA, or the lab's stand-in for it, beside a daemon in a `World`."""

from acceptance_world import INTERVAL_SECONDS, repeat_until
from prometheus_client import generate_latest
from support.objects import scaled_object

from lab.cluster.keda import Keda
from lab.cluster.keda.operator import POLL_PHASE_SECONDS
from lab.cluster.keda.scalers import LOOPBACK_ALIAS, TriggerError, fetch_loopback

SCALER = "web-scaler"
KEDA_HPA = f"keda-hpa-{SCALER}"
REFERENCE = {"kind": "ScaledObject", "name": SCALER}
METRICS_URL = "http://trimtab.trimtab:8080/metrics"
"""Stands for the daemon's metrics page, which is read from its registry without a request."""
DEMAND_URL = "http://demand.test/metrics"
"""Stands for a page of the user's own, which reports `KedaDriver.demand`."""


def desired_replicas_trigger(world):
    """Return the trigger of docs/scaling-reference.md, which reads `trimtab_desired_replicas` from the daemon."""
    series = f'trimtab_desired_replicas{{policy="{world.key()}"}}'
    metadata = {"url": METRICS_URL, "format": "prometheus", "valueLocation": series, "targetValue": "1"}
    return {"type": "metrics-api", "metadata": metadata}


def demand_trigger():
    """Return a trigger that is independent of Trimtab, and asks for `KedaDriver.demand` replicas."""
    metadata = {"url": DEMAND_URL, "format": "prometheus", "valueLocation": "demand", "targetValue": "1"}
    return {"type": "metrics-api", "metadata": metadata}


def prometheus_address(world):
    """Return the address at which KEDA queries the world's Prometheus in virtual time."""
    return world.prometheus_url.replace("127.0.0.1", LOOPBACK_ALIAS)


def prometheus_trigger(world, query, threshold, **fields):
    """Return a trigger that queries the world's Prometheus."""
    metadata = {"serverAddress": prometheus_address(world), "query": query, "threshold": str(threshold)}
    return {"type": "prometheus", "metadata": metadata, **fields}


class KedaDriver:
    """One ScaledObject for the Deployment `web`, and KEDA to reconcile it. A context manager.

    Attributes:
        daemon: the daemon that `tick` runs and that serves METRICS_URL. With None, that URL is unreachable.
        demand: the value of `demand_trigger`.
        seen: `trimtab_desired_replicas` after each `tick`; None where there was no series.
    """

    def __init__(self, world, daemon=None, **stand_in_options):
        self.world = world
        self.daemon = daemon
        self.demand = 1
        self.seen = []
        self.operator = Keda(
            world.cluster, world.clock, namespace=world.namespace, fetch=self._fetch, **stand_in_options
        )
        self.path = f"{world.paths.scaled_objects}/{SCALER}"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.operator.close()

    def apply(self, **spec):
        """Apply and reconcile the ScaledObject. By default it polls the daemon after each tick, with no cooldown."""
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
        """Let KEDA catch up with a change to the ScaledObject, without advancing the clock."""
        self.operator.reconcile()

    def tick(self):
        """Run the daemon's tick at the next whole interval, and return its report."""
        report = self.daemon.tick(after_seconds=INTERVAL_SECONDS - self.world.clock.elapsed % INTERVAL_SECONDS)
        registry = self.daemon.app.metrics.registry
        self.seen.append(registry.get_sample_value("trimtab_desired_replicas", {"policy": self.world.key()}))
        return report

    def await_poll(self):
        """Advance to the point between two ticks at which KEDA polls, and return the workload's replica count."""
        self.reconcile()
        self.world.clock.advance((POLL_PHASE_SECONDS - self.world.clock.elapsed) % INTERVAL_SECONDS)
        return self.world.replicas()

    def poll(self):
        """Run one tick, and return the workload's replica count after the poll that follows, if one is due."""
        self.tick()
        return self.await_poll()

    def poll_until(self, condition):
        """Poll until the condition holds for the workload's replica count."""
        repeat_until(lambda: condition(self.poll()), self.daemon.describe)

    def _fetch(self, url, params):
        if url == DEMAND_URL:
            return f"demand {self.demand}\n"
        if url != METRICS_URL:
            return fetch_loopback(url, params)
        daemon = self.daemon
        if daemon is None:
            raise TriggerError("the daemon is not running")
        return generate_latest(daemon.app.metrics.registry).decode()
