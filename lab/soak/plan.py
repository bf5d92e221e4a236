"""The services, tenants and faults of one run, drawn from its seed."""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle

FIRST_FAULT_SECONDS = 10.0
"""Fault-free traffic at the start, from which the gateway learns the normal latency."""
FAULT_SECONDS = (16.0, 26.0)
"""Long enough that the product must report a fault, and short enough for a dozen in one run."""
FAULT_GAP_SECONDS = (8.0, 30.0)
"""The time between the starts of two faults. Shorter gaps overlap more faults, but leave fewer calls that must pass."""


@dataclass(frozen=True)
class Service:
    """A model service. `images` swaps models, `chat` has OpenAI's API, and any other is a plain HTTP app."""

    name: str
    replicas: int
    slots: int
    work_seconds: float
    priority: int
    has_metrics: bool

    @property
    def is_llm(self) -> bool:
        """Whether it lists a model and serves chats."""
        return self.name == "chat"

    @property
    def swaps_models(self) -> bool:
        """Whether a change of model costs a load."""
        return self.name == "images"

    @property
    def route(self) -> str:
        """The path of its inference requests."""
        return "/v1/chat/completions" if self.is_llm else "/generate"


@dataclass(frozen=True)
class Fault:
    """A planned fault. Its kind decides whether the service and the tenant matter."""

    kind: str
    start_seconds: float
    seconds: float
    service: Service
    tenant: str


@dataclass(frozen=True)
class Plan:
    """Everything that a seed decides, apart from the individual calls."""

    seed: int
    seconds: float
    services: tuple[Service, ...]
    tenants: tuple[str, ...]
    gpus: int
    faults: tuple[Fault, ...]


def draw_plan(seed: int, seconds: float, fault_kinds: Sequence[str]) -> Plan:
    """Draw a plan for traffic of `seconds`. A shorter run has the first faults of a longer one."""
    rng = random.Random(seed)  # noqa: S311 - not a secret
    names = ("images", "chat", "speech", "video")[: rng.randint(3, 4)]
    services = tuple(_draw_service(rng, name) for name in names)
    tenants = ("red", "green", "blue")[: rng.randint(2, 3)]
    gpus = sum(service.replicas for service in services) + rng.randint(0, 2)
    faults = []
    start = FIRST_FAULT_SECONDS
    for kind in cycle(rng.sample(fault_kinds, len(fault_kinds))):
        duration = rng.uniform(*FAULT_SECONDS)
        if start + duration > seconds:
            break
        faults.append(Fault(kind, start, duration, rng.choice(services), rng.choice(tenants)))
        start += rng.uniform(*FAULT_GAP_SECONDS)
    return Plan(seed, seconds, services, tenants, gpus, tuple(faults))


def _draw_service(rng: random.Random, name: str) -> Service:
    return Service(
        name,
        replicas=rng.randint(2, 3),
        slots={"images": 1, "chat": 4}.get(name, rng.randint(1, 2)),
        work_seconds=round(rng.uniform(0.08, 0.2), 2),
        priority=rng.randint(0, 1),
        has_metrics=bool(rng.randint(0, 1)) or name == "chat",
    )
