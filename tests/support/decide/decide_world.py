"""Builders of policies and snapshots for the tests of decide/."""

from dataclasses import replace

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.view import build_view
from trimtab_controller.model.capacity_state import CapacityState
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Instance,
    Known,
    Published,
    QueueView,
    ResourceTarget,
    ScaleView,
    ServiceSnapshot,
)
from trimtab_controller.model.state import PolicyState, RoutingState

KEY = "models/m"
TARGETS = (ResourceTarget("cpu", 70), ResourceTarget("memory", 80))


def policy(**spec):
    return LoadPolicy.model_validate(
        {
            "apiVersion": "trimtab/v1",
            "kind": "LoadPolicy",
            "metadata": {"name": "m", "namespace": "models"},
            "spec": {"instances": {"selector": {"app": "m"}}, "signals": {"preset": "fastapi"}, **spec},
        }
    )


def whole_policy(**spec):
    return policy(
        **{
            "routing": {},
            "concurrency": {},
            "scaling": {
                "scaleTargetRef": {"name": "m"},
                "minReplicas": {"from": 2, "to": 6},
                "maxReplicas": {"from": 10, "to": 20},
            },
            **spec,
        }
    )


def demand_policy(most, **spec):
    """An HPA between 2 and `most` replicas, whose floor is from demand."""
    scaling = {
        "scaleTargetRef": {"name": "m"},
        "minReplicas": {"from": 2, "to": most},
        "maxReplicas": most,
        "demand": {},
    }
    return policy(scaling=scaling, **spec)


def instance(name, *, rate=10.0, cpu=0.5, latency=0.1, errors=0.0, ready=True, extra=None, age=1.0, **fields):
    """An instance with fresh samples; None leaves a signal out, a Sample is taken as it is."""
    given = {Signal.RATE: rate, Signal.CPU: cpu, Signal.LATENCY: latency, Signal.ERRORS: errors, **(extra or {})}
    signals = {s: Fresh(v, age) if isinstance(v, int | float) else v for s, v in given.items() if v is not None}
    return Instance(
        name, **{"endpoint": f"http://{name}:8000", "uid": f"uid-{name}", **fields}, signals=signals, ready=ready
    )


def hpa(minimum=2, maximum=10, **fields):
    targets = fields.pop("targets", TARGETS)
    spec = HpaSpec(fields.pop("kind", "Deployment"), fields.pop("target", "m"), minimum, maximum, targets)
    return Known(HpaView(spec, **{"name": "h", "adopted": True, **fields}))


def scale(spec=4, status=None):
    return Known(ScaleView(spec, spec if status is None else status))


def published(limit=None, weights=None):
    return Known(Published(1, 1, limit, weights or {}))


def queue(depth=0, in_flight=0):
    return Known(QueueView(depth, in_flight))


def snapshot(instances, at=1000.0, **fields):
    return ServiceSnapshot(KEY, at, tuple(instances), **fields)


def weights(plan):
    return {e.instance: e.weight for e in plan.publish.endpoints}


def row(plan, name):
    """One endpoint, its reason as text."""
    found = next(e for e in plan.publish.endpoints if e.instance == name)
    return replace(found, why=str(found.why))


def change(plan, field):
    """One change, its reason as text."""
    return next((replace(c, reason=str(c.reason)) for c in plan.changes if c.field == field), None)


def hold(plan, field):
    """One hold, its reason as text."""
    return next((replace(h, reason=str(h.reason)) for h in plan.holds if h.field == field), None)


def view(instances, rules=None, at=1000.0, **fields):
    """What the controllers look at."""
    return build_view(rules or policy(), snapshot(instances, at=at, **fields), PolicyState())


def measured_capacity(rps, at=0.0):
    """Return the stored capacity of replicas that were once seen to saturate at this throughput."""
    return CapacityState(at, rps, ceiling=rps, highest_served=rps)


def remember(*, at=None, instances=None, weights=None, records=None, concurrency=None, **replicas):
    """A memory; what is not named is the replicas controller's."""
    given = {} if concurrency is None else {"concurrency": concurrency}
    return PolicyState(
        at,
        instances or {},
        routing=RoutingState(weights or {}, records or {}),
        replicas=ReplicasState(**replicas),
        **given,
    )


NOTHING = PolicyState()
