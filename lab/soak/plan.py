"""The services, tenants and faults of one run, drawn from its seed."""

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
CAPACITY_RPS = (2.0, 3.0)
"""What a service's replicas can serve. More gives more calls to check, and takes more CPU time."""
MAX_WORK_SECONDS = 2.5
"""Keeps the longest request far below the SLO, which takes a higher rate on a service with many slots."""
MODEL_LOAD_SECONDS = 0.4
"""Long enough for the gateway to measure it."""
SPARE_REPLICAS = 2
"""How far a service may grow. The GPU pool lacks up to as many, so services compete only for these."""


@dataclass(frozen=True)
class Service:
    """A model service.

    `images` swaps models, `chat` has OpenAI's API, `video` runs tasks, `table` takes lists, and `speech` is plain.
    """

    name: str
    replicas: int
    slots: int
    work_seconds: float
    priority: int
    has_metrics: bool
    requests_cpu: bool

    @property
    def capacity_rps(self) -> float:
        """What its first replicas can serve, if every second request on a server that swaps models needs a load."""
        return self.replicas * self.slots / (self.work_seconds + self.swaps_models * MODEL_LOAD_SECONDS / 2)

    @property
    def runs_tasks(self) -> bool:
        """Whether it answers with an id, which its client polls."""
        return self.name == "video"

    @property
    def is_llm(self) -> bool:
        """Whether it lists a model and serves chats."""
        return self.name == "chat"

    @property
    def swaps_models(self) -> bool:
        """Whether a change of model costs a load."""
        return self.name == "images"

    @property
    def combines(self) -> bool:
        """Whether it takes a list of inputs, as MLflow does, and the gateway combines its requests."""
        return self.name == "table"

    @property
    def route(self) -> str:
        """The path of its inference requests."""
        routes = {"chat": "/v1/chat/completions", "video": "/renders", "table": "/invocations"}
        return routes.get(self.name, "/generate")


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


def draw_plan(seed: int, seconds: float, fault_kinds: Sequence[str], *, combine: bool = False) -> Plan:
    """Draw a plan for traffic of `seconds`. A shorter run has the first faults of a longer one."""
    rng = random.Random(seed)  # noqa: S311 - not a secret
    names = ("images", "chat", "video", "speech")[: rng.randint(3, 4)]
    if combine:
        names = (*names[:-1], "table")
    services = tuple(_draw_service(rng, name) for name in names)
    tenants = ("red", "green", "blue")[: rng.randint(2, 3)]
    gpus = sum(service.replicas + SPARE_REPLICAS for service in services) - rng.randint(0, SPARE_REPLICAS)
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
    replicas = rng.randint(2, 3)
    slots = {"images": 1, "chat": 4}.get(name, rng.randint(1, 2))
    work_seconds = MAX_WORK_SECONDS if name == "video" else replicas * slots / rng.uniform(*CAPACITY_RPS)
    return Service(
        name,
        replicas,
        slots,
        work_seconds=round(min(work_seconds, MAX_WORK_SECONDS), 2),
        priority=rng.randint(0, 1),
        has_metrics=bool(rng.randint(0, 1)) or name == "chat",
        requests_cpu=bool(rng.randint(0, 1)),
    )
