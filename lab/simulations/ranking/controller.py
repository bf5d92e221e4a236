"""Run the controller's real `decide` on a scene's policy."""

from collections.abc import Mapping
from typing import Any

from lab.simulations.ranking.metrics import ScrapeTarget
from lab.simulations.ranking.scenes import RankingScene
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.decide.decide import decide
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import Instance, Known, Published, ServiceSnapshot
from trimtab_controller.model.state import PolicyState

SLO_SERVICE_TIMES = 10.0


def write_policy(scene: RankingScene) -> LoadPolicy:
    """Return the policy that the scene's user would write, with the default timers."""
    spec: dict[str, Any] = {"instances": {"selector": {"app": "m"}}, "signals": {"preset": "fastapi"}, "routing": {}}
    if not scene.has_in_flight:
        spec["signals"]["inFlight"] = None
    if scene.states_slo:
        spec["slo"] = {"latency": f"{SLO_SERVICE_TIMES * scene.work_seconds:.3f}s"}
    if scene.per_instance:
        spec["concurrency"] = {"perInstance": scene.per_instance}
    document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": "m"}, "spec": spec}
    return LoadPolicy.model_validate(document)


class Controller:
    """The policy and the state of one service. Instances are named by their numbers."""

    def __init__(self, scene: RankingScene) -> None:
        self._policy = write_policy(scene)
        self._disabled = self._policy.spec.signals.disabled()
        self._state = PolicyState()

    @property
    def weights(self) -> dict[int, float]:
        """The published weights."""
        return {int(name): weight for name, weight in self._state.routing.weights.items()}

    def evaluate(self, now: float, targets: Mapping[int, ScrapeTarget]) -> Plan:
        """Decide on the metrics of the ready servers."""
        instances = []
        for number, target in targets.items():
            signals = {signal: sample for signal, sample in target.query(now).items() if signal not in self._disabled}
            name = str(number)
            optional = target.query_optional()
            instances.append(
                Instance(name, f"http://server-{name}", signals, ready=True, uid=name, optional_signals=optional)
            )
        published = Published(1, 1, self._state.concurrency.limit, self._state.routing.weights)
        snapshot = ServiceSnapshot(self._policy.key, now, tuple(instances), published=Known(published))
        plan, self._state = decide(self._policy, snapshot, self._state)
        return plan
