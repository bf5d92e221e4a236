"""A controller continues from a state in which the release 0ed1141a had taken the capacity from CPU usage.

`0ed1141a/state_from_utilisation.json` was written by that release and must never be regenerated. For an hour, three
FastAPI replicas each served 4 requests/s within the SLO at 11 % CPU, which it reported as 25.5 requests/s, measured.
"""

import json

import pytest
from support.stored_data import FOLDER, changed_paths

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.clients.state_codec import decode_state
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Fresh
from trimtab_controller.model.snapshot import HpaSpec, HpaView, Instance, Known, ScaleView, ServiceSnapshot

TEXT = (FOLDER / "0ed1141a" / "state_from_utilisation.json").read_text()
STORED_AT = json.loads(TEXT)["memory"]["at"]
SERVED_RPS = 4.0
REPLICAS = 3
POLICY = LoadPolicy.model_validate(
    {
        "apiVersion": "trimtab/v1",
        "kind": "LoadPolicy",
        "metadata": {"name": "m", "namespace": "models"},
        "spec": {
            "instances": {"selector": {"app": "m"}},
            "signals": {"preset": "fastapi"},
            "slo": {"latency": "1s"},
            "scaling": {"scaleTargetRef": {"name": "m"}, "minReplicas": REPLICAS, "maxReplicas": 12, "demand": {}},
        },
    }
)


def plans_after_upgrade(latency_seconds, ticks):
    """Return the plans for the stored fleet, which still serves the same load, at this latency."""
    values = {
        Signal.RATE: SERVED_RPS,
        Signal.CPU: 0.11,
        Signal.LATENCY: latency_seconds,
        Signal.ERRORS: 0.0,
        Signal.IN_FLIGHT: SERVED_RPS * latency_seconds,
    }
    signals = {signal: Fresh(value, 1.0) for signal, value in values.items()}
    instances = tuple(Instance(name, f"http://{name}:8000", signals, ready=True, uid=f"uid-{name}") for name in "abc")
    hpa = Known(HpaView(HpaSpec("Deployment", "m", REPLICAS, 12, ()), name="h", adopted=True))
    scale = Known(ScaleView(REPLICAS, REPLICAS))
    memory = decode_state(TEXT, POLICY.key, STORED_AT)
    plans = []
    for tick in range(1, ticks + 1):
        service = ServiceSnapshot(POLICY.key, STORED_AT + 15.0 * tick, instances, hpa=hpa, scale=scale)
        plan, memory = decide(POLICY, service, memory)
        plans.append(plan)
    return plans


def test_only_the_utilisation_and_what_was_concluded_from_it_are_lost():
    lost = ("load.utilisation", "capacity.proven", "capacity.capacity")
    assert changed_paths(TEXT) == {f".memory.replicas.{path}" for path in lost}


def test_the_capacity_becomes_what_a_replica_was_seen_to_serve():
    capacity = decode_state(TEXT, POLICY.key, STORED_AT).replicas.capacity
    assert (capacity.capacity, capacity.ceiling) == (pytest.approx(SERVED_RPS), None)


def test_a_healthy_fleet_keeps_its_size_and_its_capacity_is_no_longer_called_measured():
    plans = plans_after_upgrade(latency_seconds=0.5, ticks=40)
    assert {(plan.hpa, plan.desired_replicas, plan.capacity.is_measured) for plan in plans} == {(None, REPLICAS, False)}


def test_a_fleet_that_misses_the_slo_at_low_cpu_usage_scales_up_within_a_minute():
    plan = plans_after_upgrade(latency_seconds=5.0, ticks=4)[-1]
    assert plan.hpa.after.min_replicas > REPLICAS
