"""Simulation of a policy: the real `decide()` on modelled server metrics, driving a simulated HPA."""

from __future__ import annotations

from dataclasses import replace

from trimtab_controller.decide.decide import decide
from trimtab_controller.model.sample import Fresh, Sample, Signal
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Instance,
    Known,
    ResourceTarget,
    ScaleView,
    ServiceSnapshot,
)
from trimtab_controller.model.state import PolicyState
from trimtab_controller.policy.schema import LoadPolicy, Scaling
from trimtab_controller.replay.capacity_fit import NEARBY, Floor
from trimtab_controller.replay.hpa_scaler import Autoscaler
from trimtab_controller.replay.replica_model import Curve, Look, Service
from trimtab_controller.replay.simulator import Seeing
from trimtab_controller.replay.timeline import History

BOUNDS = ("minReplicas", "maxReplicas")
REST_SECONDS = 300.0
"""The longest time between two decisions while nothing changes. Longer is faster, but delays scale-downs."""
KEPT_SECONDS = 300.0
"""How long the scaling rule remembers a peak, so that a lower load within this time cannot change its decision."""
BROKEN = 1.5
"""The simulated latency of an overloaded fleet before its backlog is added, as a multiple of the SLO."""
NO_ROOM = 0.95
"""The simulated latency at the highest observed load, as a multiple of the SLO. It discourages probing higher."""
AGE_SECONDS = 10.0


class Steered:
    """A scaler that simulates a policy adjusting the bounds of an HPA.

    Args:
        service: predicts the replicas' metrics.
        found: the existing autoscaler; None for an HPA that Trimtab creates.
    """

    def __init__(
        self, policy: LoadPolicy, rules: Scaling, history: History, service: Service, found: HpaView | None = None
    ) -> None:
        # The rules are those that its preset leads to.
        signals = policy.spec.signals.model_copy(update={"preset": None})
        alone = {
            "scaling": rules,
            "signals": signals,
            "routing": None,
            "concurrency": None,
            "interval": REST_SECONDS / 2.0,
        }
        self._policy = policy.model_copy(update={"spec": policy.spec.model_copy(update=alone)})
        targets = () if rules.cpu is None else (ResourceTarget("cpu", rules.cpu.target),)
        spec = HpaSpec(rules.scaleTargetRef.kind, rules.scaleTargetRef.name, rules.min.floor, rules.max.floor, targets)
        self._hpa = HpaView(spec, name=rules.scaleTargetRef.name, created=True) if found is None else found
        self._autoscaler, self._service, self._memory = Autoscaler(self._hpa, service), service, PolicyState()
        self._recent: list[tuple[float, float]] = []
        self.moves: list[tuple[float, str]] = []
        """When a bound moved, and why."""
        self._over, self._apart = Curve(history, history.told), Curve(history, history.apart)
        self._capacity, self._floor = service.capacity, Floor(service.capacity)
        self._written, slo = history.per_request[1], policy.spec.slo
        self._promised = dict(slo.tokens)
        if not self._promised or "latency" in slo.model_fields_set:
            self._promised[Signal.LATENCY_QUANTILE] = slo.latency

    def __call__(self, seeing: Seeing) -> int:
        """Run the policy on the simulated metrics if they may change its decision, then return the HPA's replica
        count.
        """
        asked, look, hpa = len(seeing.replicas), self._service(seeing), self._hpa
        if self._as_before(seeing):
            return self._asked(seeing, look)
        signals, serving = self._signals(look, len(seeing.ready), broke=seeing.broke), len(seeing.ready)
        instances = tuple(
            Instance(one.name, one.name, signals, True, one.name, created_at=one.created_at, ready_at=one.ready_at)
            if n < serving
            else Instance(one.name, one.name, {}, ready=False, uid=one.name, created_at=one.created_at)
            for n, one in enumerate(seeing.replicas)
        )
        view = HpaView(
            hpa.spec, hpa.name, scaler=hpa.scaler, current_replicas=asked, desired_replicas=asked, adopted=True,
            created=hpa.created, cpu_percent=None if look.used is None else round(100.0 * look.used), least=hpa.least,
        )  # fmt: skip
        stands = ServiceSnapshot(
            self._policy.key, seeing.at, instances, hpa=Known(view), scale=Known(ScaleView(asked, asked))
        )
        plan, self._memory = decide(self._policy, stands, self._memory)
        if plan.hpa is not None:
            moved = (change for change in plan.changes if change.field in BOUNDS)
            self.moves += [(seeing.at, f"{one.field} {one.before} -> {one.after}: {one.reason}") for one in moved]
            self._hpa = replace(hpa, spec=plan.hpa.after)
        return self._asked(seeing, look)

    def _asked(self, seeing: Seeing, look: Look) -> int:
        """Return the simulated HPA's replica count, raised if needed to keep per-replica load within what was
        observed.
        """
        spec, least = self._hpa.spec, self._floor.after(seeing.load)
        return max(self._autoscaler(spec, seeing, look), min(least, spec.max_replicas))

    def _as_before(self, seeing: Seeing) -> bool:
        """Return whether the fleet is healthy and its load is within that of a recent decision; if not, record this
        one.
        """
        recent = self._recent = [(at, load) for at, load in self._recent if at > seeing.at - KEPT_SECONDS]
        calm = not seeing.broke and len(seeing.ready) == len(seeing.replicas)
        if (
            calm
            and recent
            and recent[-1][0] > seeing.at - REST_SECONDS
            and seeing.load <= max(load for _, load in recent)
        ):
            return True
        recent.append((seeing.at, seeing.load))
        return False

    def _signals(self, look: Look, serving: int, *, broke: bool) -> dict[Signal, Sample]:
        """Synthesize the samples that one replica would report under its simulated load."""
        found = {Signal.RATE: look.rate, Signal.ERRORS: 0.0, Signal.IN_FLIGHT: look.inside, Signal.CPU: look.cpu}
        if look.rate:
            late = BROKEN + look.left / max(self._promised.values()) if broke else 0.0
            if not self._capacity.reached and look.rate > (1.0 - NEARBY) * self._capacity.tried(serving):
                late = NO_ROOM
            over = max(self._over(look.rate) or 0.0, late)
            found |= {signal: over * seconds for signal, seconds in self._promised.items()}
        if self._written and (apart := self._apart(look.rate)) is not None:
            found |= {Signal.TOKENS: look.rate * self._written, Signal.ITL_MEAN: apart}
        return {signal: Fresh(value, AGE_SECONDS) for signal, value in found.items() if value is not None}
