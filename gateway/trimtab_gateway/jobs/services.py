"""The picker's services, as the jobs process last read them. This module is pure."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any

from trimtab_gateway.request.service_names import service_name_of


@dataclass(frozen=True, slots=True)
class Capacity:
    """The servers behind one queue.

    Attributes:
        job_slots: how many jobs keep them busy.
    """

    servers: int = 0
    healthy_servers: int = 0
    job_slots: int = 0

    @property
    def awaits_first_server(self) -> bool:
        """Whether all servers are down, and get no trial because they have not been recognised yet."""
        return bool(self.servers) and not (self.healthy_servers or self.job_slots)

    @property
    def has_unhealthy_servers(self) -> bool:
        """Whether a server is down, so that its models may be unknown."""
        return self.healthy_servers < self.servers


@dataclass(frozen=True, slots=True)
class Swapping:
    """Servers that have to load a model when the jobs change to it.

    Attributes:
        load_seconds: the time of a load; 0 while it is uncertain that loads take any.
        models_per_server: how many fit into each.
        servers: each one's latest model, if it has any, and its slots for jobs.
    """

    load_seconds: float
    models_per_server: int
    servers: Sequence[tuple[str | None, int]]


class Presence(Enum):
    """What the servers' lists say about a model."""

    LISTED = auto()
    """Also if a job names no model, or its servers list none."""
    GONE = auto()
    """It was listed once, or a server that is down may have it."""
    NEVER_LISTED = auto()


class Services:
    """Answers which servers can run a queue's jobs.

    Args:
        is_standalone: whether this is `serve`. Its unnamed services are called after its flags and its servers' models,
            so their jobs may outlive the name of their queue, and are routed like requests.

    Attributes:
        known_models: all that any gateway on this storage has seen listed.
        named_queues: those of all services that a user has named on this storage. Their jobs follow that name.
    """

    def __init__(self, *, is_standalone: bool) -> None:
        self._is_standalone = is_standalone
        self.by_policy: dict[str, Mapping[str, Any]] = {}
        self.policies_by_model: dict[str, list[str]] = {}
        self.known_models: set[str] = set()
        self.named_queues: set[str] = set()
        self._policy_by_name: dict[str, str] = {}

    def update(self, services: Iterable[Mapping[str, Any]]) -> None:
        """Take in the picker's report."""
        self.by_policy = {service["policy"]: service for service in services}
        self.policies_by_model = {}
        self._policy_by_name = {}
        for policy, service in self.by_policy.items():
            for name in service.get("names", ()):
                self._policy_by_name[service_name_of(name)] = policy
                self.named_queues.add(policy)
            for model in service["models"]:
                self.policies_by_model.setdefault(model, []).append(policy)
        self.known_models.update(self.policies_by_model)

    def capacity(self, queue: str, models: Collection[str] = ("",)) -> Capacity:
        """Return the servers for a queue's jobs with these models."""
        services = self._find_all(queue, models)
        return Capacity(*(sum(service[name] for service in services) for name in Capacity.__slots__))

    def swapping(self, queue: str, models: Collection[str]) -> Swapping | None:
        """Return the servers that a queue's jobs share, unless they can change between these models at no cost."""
        services = self._find_all(queue, models)
        if len(services) != 1 or not services[0].get("swapping"):
            return None
        swapping = Swapping(**services[0]["swapping"])
        return swapping if len(models) > swapping.models_per_server else None

    def _find_all(self, queue: str, models: Collection[str]) -> list[Mapping[str, Any]]:
        return [self.by_policy[policy] for policy in {p for model in models for p in self.find(queue, model)}]

    def find(self, queue: str, model: str) -> Collection[str]:
        """Return the services that may get a job. Another model's never does, since a server may ignore the name."""
        if queue in self.named_queues:
            policy = self.bound_service(queue, model)
            return (policy,) if policy in self.by_policy else ()
        if self._is_standalone and model in self.policies_by_model:
            return self.policies_by_model[model]
        if queue in self.by_policy:
            return (queue,) if self.by_policy[queue]["accepts_jobs"] else ()
        return self.by_policy.keys() if self._is_standalone and model not in self.known_models else ()

    def bound_service(self, queue: str, model: str) -> str:
        """Return the only service that may run a job, whether or not it is listed; empty if the picker may choose."""
        if queue in self.named_queues:
            return self._policy_by_name.get(queue.partition("/")[2], queue)
        return queue if not self._is_standalone or (queue in self.by_policy and not model) else ""

    def explain_absence(self, queue: str) -> str:
        """Say why `find` has no service for a queue's jobs, and what to do."""
        cancel = f"or cancel the jobs with `trimtab queue {queue} --cancel --all`"
        if queue in self.named_queues:
            name = queue.partition("/")[2]
            return f"no service is named {name}; list any servers as {name}=URL to move the jobs there, {cancel}"
        if any(service.get("has_unidentified_servers") for service in self.by_policy.values()):
            return "no ready server has the model; the jobs wait for the listed servers that are down or unidentified"
        return f"no listed server has the model; list one, {cancel}"

    def presence(self, queue: str, model: str) -> Presence:
        """Return whether a job's model is listed."""
        services = [self.by_policy[policy] for policy in self.find(queue, model)]
        if not model or any(model in service["models"] for service in services):
            return Presence.LISTED
        if model in self.known_models or self.capacity(queue).has_unhealthy_servers:
            return Presence.GONE
        return Presence.NEVER_LISTED if any(service["models"] for service in services) else Presence.LISTED
