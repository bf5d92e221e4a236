"""The controller of a crossed scene, with the policy of `init`, and what it reads."""

from dataclasses import replace
from typing import Any

from lab.simulations.scaling.crossed.scenes import CrossedScene
from lab.simulations.scaling.crossed.services import TroubledGateway
from lab.simulations.scaling.init_policy import TrimtabFromInit
from lab.simulations.scaling.prometheus import NO_SERIES
from lab.simulations.scaling.random.fronts import TrimtabWithQueue
from lab.simulations.scaling.scene import Scene
from lab.simulations.scaling.service import Observation
from trimtab_common.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_controller.model.snapshot import Instance, Known, ServiceSnapshot

PARTIAL_WARNING = "partial answer: a store did not respond"


class Controller(TrimtabFromInit):
    """Knows the scene's scrape interval, and reads a store whose answers may be partial.

    Args:
        arguments: those of the controller that it extends.
        sections: those that the user has added to the policy.
    """

    def __init__(self, crossed: CrossedScene, *arguments: Any, **sections: Any) -> None:
        super().__init__(*arguments, **sections)
        self._policy = adapt_to_scrape_interval(self._policy, crossed.scrape_seconds)
        self._partial_answers = crossed.partial_answers

    def _snapshot(self, observation: Observation) -> ServiceSnapshot:
        service = super()._snapshot(observation)
        period = self._partial_answers
        if period is None or not period.start <= observation.at < period.end:
            return service
        instances = tuple(
            _answer_partly(instance, is_missing=period.lacks_pods and index % 2 == 1)
            for index, instance in enumerate(service.instances)
        )
        return replace(service, instances=instances, fleet_quantiles={}, metrics_problem=PARTIAL_WARNING)


def _answer_partly(instance: Instance, *, is_missing: bool) -> Instance:
    """Leave out the optional signals, as the reader does after a warning, and all others of a missing pod."""
    signals = dict.fromkeys(instance.signals, NO_SERIES) if is_missing else instance.signals
    return replace(instance, signals=signals, optional_signals={})


class QueueController(Controller, TrimtabWithQueue):
    """Also reads a queue, and sets its limit."""


class GatewayController(Controller):
    """Also reads a gateway, to which its policy states the slots."""

    def __init__(self, crossed: CrossedScene, scene: Scene, gateway: TroubledGateway) -> None:
        super().__init__(crossed, scene, routing={}, concurrency={"perInstance": crossed.per_instance})
        self._gateway = gateway

    def _snapshot(self, observation: Observation) -> ServiceSnapshot:
        return replace(super()._snapshot(observation), traffic=Known(self._gateway.report(observation.at)))
