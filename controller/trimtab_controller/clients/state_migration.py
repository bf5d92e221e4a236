"""Convert the controller's state of earlier releases, once, when it is read from Redis.

| version | releases | what differs from the next version |
|---|---|---|
| 1 | up to 0.9 | the form of the capacity, and the scale of the instances' speeds |
| 2 | 0.10 and 0.11 | the unit of the load, for presets whose readings have since been corrected |
| 3 | 0.12 | the unit of the load, for TEI |
| 4 | since 0.13 | |

The state of a backlog had another layout in 0.14, which is recognised by its fields, as a rollback keeps the version.

`migrate_document` changes the layout, and `migrate_state` the values, which needs the policy and the service.
"""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from math import fsum, isclose, isfinite
from typing import Any

from pydantic_core import from_json

from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.decide.view import build_view
from trimtab_controller.model.capacity_state import ArrivalsState, CapacityState, LoadState
from trimtab_controller.model.replicas_state import ReplicasState
from trimtab_controller.model.snapshot import ServiceSnapshot
from trimtab_controller.model.state import STATE_VERSION, PolicyState, read_only

CORRECTED_PRESETS = {
    2: {"bentoml", "kserve", "opentelemetry", "opentelemetry-legacy", "ray-serve", "tei", "torchserve"},
    3: {"tei"},
}
"""By version, the presets whose rate or error ratio differs from today's. The rates of Envoy and Knative differ only
during failures, which say nothing about the unit of a stored capacity.
"""

type FormerRateReader = Callable[[], Mapping[str, float] | None]
"""Returns each instance's request rate as the stored version counted it, or None if that is today's rate."""


def migrate_document(text: str) -> str:
    """Return a stored document in today's layout, with its version. Raise `ValueError` unless it is JSON."""
    document = from_json(text)
    with suppress(TypeError, KeyError, AttributeError, ArithmeticError):  # validation rejects what is left
        memory = document["memory"]
        has_migrated_backlog = _migrate_backlog(memory)
        if "version" in memory:
            return json.dumps(document) if has_migrated_backlog else text
        memory["version"] = _infer_version(memory)
        memory["replicas"].pop("has_corrected_readings", None)
        _migrate_capacity(memory["replicas"])
        _forget_utilisation(memory["replicas"])
    return json.dumps(document)


def migrate_state(
    policy: LoadPolicy, service: ServiceSnapshot, state: PolicyState, read_former_rates: FormerRateReader
) -> PolicyState:
    """Return a state in today's version. An older one may stay as it is until the service has requests."""
    if state.version == 1:
        state = replace(_forget_speeds(policy, state), version=2)
    if state.version not in CORRECTED_PRESETS:
        return state
    if state.replicas.arrivals is None or policy.spec.signals.preset not in CORRECTED_PRESETS[state.version]:
        return replace(state, version=STATE_VERSION)
    factor = _measure_rate_factor(service, read_former_rates)
    if factor is None:
        return state
    errors = build_view(policy, service, state).level.errors or 0.0
    return replace(state, version=STATE_VERSION, replicas=_convert_readings(state.replicas, factor, errors))


def _migrate_backlog(memory: dict[str, Any]) -> bool:
    """Convert the state that 0.14 kept for a backlog, and return whether there was one."""
    clients = memory.get("clients") or {}
    has_history = "backlog" in clients
    if has_history:
        clients["tasks"] = clients.pop("backlog")
    backlog = memory.get("replicas", {}).get("backlog") or {}
    has_steps = "lasting" in backlog
    if has_steps:
        backlog["lasting_size"] = backlog.pop("lasting")["replicas"]
        backlog["sized_at"] = backlog["all_ready_at"] = memory["at"]
    return has_history or has_steps


def _infer_version(memory: Mapping[str, Any]) -> int:
    """Return the version of a state that has no field for it, as up to release 0.12."""
    if "start" in memory.get("concurrency", {}):
        return 1
    return 3 if memory.get("replicas", {}).get("has_corrected_readings") else 2


def _migrate_capacity(replicas: dict[str, Any]) -> None:
    """Convert the capacity of releases up to 0.4 from output tokens to requests, which become the reference."""
    (replicas.get("hit_rate") or {}).pop("learned", None)
    old = replicas.pop("target", None)
    if not old or not old["held"]:
        return
    capacity = min(old["held"], old["cliff"] or old["held"]) / old["length"]
    is_measured = old.get("has_saturated", False)
    replicas["load"] = {"at": old["at"], "usual_errors": old.get("errors", 0.0)}
    replicas["capacity"] = {
        "at": old["at"],
        "capacity": capacity,
        "sustained": capacity,
        "highest_served": capacity,
        "ceiling": capacity if is_measured else None,
        "violated_at": old["at"] if is_measured else None,
        "revision": old.get("revision"),
    }


def _forget_utilisation(replicas: dict[str, Any]) -> None:
    """Take back what release 0.5 concluded from CPU or GPU utilisation, and keep what replicas were seen to serve."""
    had_utilisation = (replicas.get("load") or {}).pop("utilisation", 0.0)
    capacity = replicas.get("capacity")
    if capacity is None:
        return
    capacity.pop("proven", None)
    if had_utilisation:
        served = max(capacity["highest_served"], capacity["sustained"])
        capacity |= {"capacity": served or capacity["capacity"], "highest_served": served, "ceiling": None}


def _forget_speeds(policy: LoadPolicy, state: PolicyState) -> PolicyState:
    """Drop the speeds that version 1 measured on another scale. Those of an LLM's servers still hold."""
    if policy.spec.is_llm:
        return state
    instances = {name: replace(instance, capacity=None) for name, instance in state.instances.items()}
    return replace(state, instances=read_only(instances))


def _measure_rate_factor(service: ServiceSnapshot, read_former_rates: FormerRateReader) -> float | None:
    """Return today's request rate as a multiple of the former one; None while no requests show it."""
    readings = ((instance.name, instance.fresh_value(Signal.RATE)) for instance in service.instances)
    rates = {name: rate for name, rate in readings if rate}
    if not rates or service.metrics_problem is not None:
        return None
    former_rates = read_former_rates()
    if former_rates is None:
        return 1.0
    names = [name for name in rates.keys() & former_rates.keys() if isfinite(former_rates[name])]
    former_rps = fsum(former_rates[name] for name in names)
    return fsum(rates[name] for name in names) / former_rps if former_rps > 0.0 else None


def _convert_readings(state: ReplicasState, factor: float, errors: float) -> ReplicasState:
    """Return the scaling state in the units of today's readings.

    Otherwise a rate that halves would look like half the load, and errors that were always there like an overload.
    """
    peaks = tuple((at, factor * work) for at, work in state.recent_demand.recent)
    return replace(
        state,
        arrivals=state.arrivals and _convert_arrivals(state.arrivals, factor),
        load=state.load and _convert_load(state.load, factor, errors),
        capacity=state.capacity and _convert_capacity(state.capacity, factor),
        recent_demand=replace(state.recent_demand, recent=peaks),
    )


def _convert_arrivals(arrivals: ArrivalsState, factor: float) -> ArrivalsState:
    """Multiply the counts of requests by a factor."""
    return replace(
        arrivals,
        total=factor * arrivals.total,
        totals=tuple((at, factor * total) for at, total in arrivals.totals),
        rate_history=tuple((at, factor * work) for at, work in arrivals.rate_history),
    )


def _convert_load(load: LoadState, factor: float, errors: float) -> LoadState:
    """Multiply a replica's requests by a factor, and take the current errors for the usual ones."""
    return replace(
        load,
        served_rps=factor * load.served_rps,
        in_flight=factor * load.in_flight,
        usual_errors=max(load.usual_errors, errors),
    )


def _convert_capacity(capacity: CapacityState, factor: float) -> CapacityState:
    """Multiply the throughputs and the requests in flight by a factor. A request takes as long as before."""
    if isclose(factor, 1.0):
        return capacity
    return replace(
        capacity.scaled(factor),
        usual_in_flight=factor * capacity.usual_in_flight,
        fastest_seconds=capacity.fastest_seconds,
    )
