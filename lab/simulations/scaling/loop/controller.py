"""The controller's real observer, decisions and Kubernetes writers, on the event loop."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any, NoReturn, cast
from unittest.mock import patch

from lab.clock.loop import LoopClock
from lab.process import LabError
from lab.simulations.scaling.loop.scenes import ScalingScene
from lab.simulations.scaling.loop.store import Store
from trimtab._clock import Timer
from trimtab_common.deadline import Deadline
from trimtab_common.kubernetes.client import SYSTEM, KubeApi
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.act.deletion_costs import DeletionCosts
from trimtab_controller.act.kubernetes import ScalingWriter
from trimtab_controller.act.write_batch import WriteBatch
from trimtab_controller.decide.decide import decide
from trimtab_controller.hpa_model.replica_calculator import Timing
from trimtab_controller.model.fence import ANY_EPOCH, Fence
from trimtab_controller.model.outcome import Result
from trimtab_controller.model.state import PolicyState
from trimtab_controller.model.tick import PolicyTick
from trimtab_controller.observe.observer import Observer

FENCE = Fence(ANY_EPOCH, lambda: True)


class _ThreadlessClock(LoopClock):
    """Runs threads inline. Its only timer refreshes the deletion costs, which matters only just before an HPA sync."""

    def __init__(self, hpa_offset_seconds: float) -> None:
        super().__init__()
        self._first_sync_at = self.monotonic() + hpa_offset_seconds

    def start_thread(self, target: Callable[[], object], name: str) -> Any:  # noqa: ARG002 - part of the interface
        target()

    def call_later(self, seconds: float, callback: Callable[[], object]) -> Timer:
        due_at = self.monotonic() + seconds
        skipped_seconds = (self._first_sync_at - seconds - due_at) % Timing().sync
        return asyncio.get_running_loop().call_at(due_at + skipped_seconds, callback)


class Controller:
    """The leader for one policy. Nothing fails in a scene, so a failed read or write raises `LabError`."""

    def __init__(self, scene: ScalingScene, policy: LoadPolicy, api: KubeApi, store: Store) -> None:
        self._policy = policy
        self._store = store
        self._has_deletion_costs = scene.has_deletion_costs
        self._clock = clock = _ThreadlessClock(scene.hpa_offset_seconds)
        self._observer = Observer(Settings(), kube=api, redis=cast("Any", None), clock=clock)
        self._writer = ScalingWriter(api, "simulator", "", clock)
        self._costs = DeletionCosts(api, self._observer.read_traffic, _fail, clock)
        self._state = PolicyState()

    @contextmanager
    def connected(self) -> Iterator[None]:
        """Read from the store instead of Redis."""
        with (
            patch(f"{Observer.__module__}.read_redis", self._store.read),
            closing(self._observer),
            closing(self._costs),
        ):
            yield

    def tick(self) -> PolicyTick:
        """Observe, decide and act, in the order of `Loop.tick`."""
        policy = self._policy
        deadline = Deadline.after(policy.spec.interval, self._clock)
        snapshot = self._observer.observe([policy], self._clock.time(), deadline)
        if snapshot.problems:
            _fail(snapshot.problems[0])
        service = snapshot.services[policy.key]
        plan, self._state = decide(policy, service, self._state)
        if self._has_deletion_costs:
            self._costs.update(policy, plan, service, FENCE, deadline)
        if plan.publish is not None:
            self._store.publish(plan.publish)
        batch = WriteBatch(SYSTEM, FENCE, deadline)
        self._writer.write([(policy, plan)], batch)
        outcomes = tuple(outcome for outcomes in batch.outcomes.values() for outcome in outcomes)
        if failures := [outcome.detail for outcome in outcomes if outcome.result is Result.FAILED]:
            _fail(failures[0])
        return PolicyTick(plan, service, outcomes, applied=True)


def _fail(problem: object) -> NoReturn:
    raise LabError(f"the simulated controller reports: {problem}")
