"""Measure the CPU time of one tick's routing decision for a large fleet."""

from __future__ import annotations

import gc
import time
from random import Random

from bench.routing.trimtab_balancers import build_policy
from trimtab_controller.app import tune_garbage_collector
from trimtab_controller.decide.decide import decide
from trimtab_controller.decide.routing.controller import decide as route
from trimtab_controller.decide.view import build_view
from trimtab_controller.model.plan import Plan, Publish
from trimtab_controller.model.sample import Fresh, Signal
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot
from trimtab_controller.model.state import PolicyState

TICKS = 5


def measure_routing_cpu_seconds(count: int) -> float:
    """Return the CPU seconds to route `count` instances: the fastest of several ticks, to exclude machine noise."""
    rng = Random(1)
    policy, state = build_policy(15.0, 60.0), PolicyState()
    tune_garbage_collector()  # as the controller does
    fastest = float("inf")
    for tick in range(TICKS):
        instances = []
        for i in range(count):
            values = {
                Signal.RATE: rng.uniform(8.0, 12.0),
                Signal.CPU: rng.uniform(0.4, 0.6),
                Signal.ERRORS: 0.0,
                Signal.LATENCY: rng.uniform(0.1, 0.3),
                Signal.IN_FLIGHT: float(rng.randrange(10)),
            }
            signals = {signal: Fresh(value, 1.0) for signal, value in values.items()}
            instances.append(Instance(f"pod-{i}", f"http://pod-{i}", signals, ready=True, uid=f"uid-{i}"))
        service = ServiceSnapshot("models/m", 1000.0 + 15.0 * tick, tuple(instances))
        plan = Plan("models/m", service.at, Publish(None, None, False, 60.0))
        gc.collect()
        began = time.process_time()
        route(build_view(policy, service, state), state.routing, plan)
        fastest = min(fastest, time.process_time() - began)
        _, state = decide(policy, service, state)
    return fastest


if __name__ == "__main__":
    print(f"{measure_routing_cpu_seconds(20_000):.3f} CPU seconds to route 20,000 instances")
