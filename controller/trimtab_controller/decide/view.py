"""What is known of one service in one tick, made in one pass: what the controllers look at."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from trimtab_controller.decide.instances import Member, learn, members_of
from trimtab_controller.decide.outliers import faults_of
from trimtab_controller.decide.slo import measure
from trimtab_controller.model.plan import ServiceLevel
from trimtab_controller.model.snapshot import HpaView, Published, QueueView, ScaleView, ServiceSnapshot, known
from trimtab_controller.model.state import InstanceFault, PolicyState
from trimtab_controller.policy.schema import LoadPolicy

UNWATCHED = 4.0
"""Intervals without a tick that make a gap."""


@dataclass(frozen=True, slots=True)
class ServiceView:
    """One service now.

    Args:
        fleet: every instance that exists or may still exist, with this tick's capacity in its memory.
        serving: those that take requests now.
        ready: how many that are; None when that is not known.
        ejected: the serving instances to which the published ranking gives nothing.
        faults: what is wrong with single instances.
        suspects: both: what they do says nothing of the fleet.
        level: the fleet's service level.
        published, hpa, scale, queue: what was answered; None when there is none, or no answer.
        watched: whether the ticks before this one were not long ago. After a gap, such as a restart, it is not known whether all was calm.
    """

    policy: LoadPolicy
    service: ServiceSnapshot
    fleet: tuple[Member, ...]
    serving: tuple[Member, ...]
    ready: int | None
    ejected: frozenset[str]
    faults: Mapping[str, InstanceFault]
    suspects: frozenset[str]
    level: ServiceLevel
    published: Published | None
    hpa: HpaView | None
    scale: ScaleView | None
    queue: QueueView | None
    watched: bool

    @property
    def now(self) -> float:
        """Seconds since the epoch."""
        return self.service.at

    @property
    def ranking(self) -> Mapping[str, float]:
        """The published weights, by instance."""
        return {} if self.published is None else self.published.weights

    @property
    def none_ready(self) -> bool:
        """Whether Kubernetes says that nothing can answer. Not known is not zero."""
        return self.service.ready_pods == 0 and not self.serving

    @property
    def trusted(self) -> bool:
        """Whether the metrics are whole."""
        return self.service.metrics_problem is None

    def of_scaled(self) -> ServiceView:
        """The view of the workload that is scaled alone. A canary behind the same Service has its own replicas."""
        others = self.service.others
        if not others:
            return self
        serving = tuple(m for m in self.serving if m.name not in others)
        return replace(
            self,
            fleet=tuple(m for m in self.fleet if m.name not in others),
            serving=serving,
            ready=None if self.ready is None else len(serving),
            ejected=self.ejected - others,
            level=measure(self.policy.spec.slo, self.service, serving, self.suspects),
        )


def view_of(policy: LoadPolicy, service: ServiceSnapshot, memory: PolicyState) -> ServiceView:
    """The view of this tick."""
    spec, published, trusted = policy.spec, known(service.published), service.metrics_problem is None
    ranking = {} if published is None else published.weights
    slots = None if spec.concurrency is None else spec.concurrency.perInstance
    fleet = members_of(service, memory, ranking, slots, spec.slo if spec.slo.tokens else None)
    fleet = learn(fleet, spec.signals.window, service.at, trusted=trusted)
    serving = tuple(m for m in fleet if m.seen is not None and m.seen.serving)
    ejected = frozenset(m.name for m in serving if ranking.get(m.name) == 0.0)
    faults = faults_of(spec, fleet, service.at) if trusted else {}
    failing = sum(fault is InstanceFault.FAILING for fault in faults.values())
    suspects = ejected if 2 * failing > len(serving) else ejected | faults.keys()
    return ServiceView(
        policy,
        service,
        fleet,
        serving,
        _ready(service, serving),
        ejected,
        faults,
        suspects,
        measure(spec.slo, service, serving, suspects),
        published,
        known(service.hpa),
        known(service.scale),
        known(service.queue),
        memory.at is None or service.at - memory.at <= UNWATCHED * spec.interval,
    )


def _ready(service: ServiceSnapshot, serving: tuple[Member, ...]) -> int | None:
    """Kubernetes' word on readiness counts. Without it an instance counts as long as it is listed: a missed scrape is no lost one."""
    unjudged = any(m.seen is not None and m.seen.ready is None for m in serving)
    return None if not service.instances_complete or (unjudged and service.metrics_problem) else len(serving)
