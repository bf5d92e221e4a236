"""One tick's writes to one system. Each write fails on its own, and a system that is down is tried only once."""

import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path

from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError, LostLease, Throttled, TimedOut, Unreachable
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_controller.act.bullmq import OUTPUT, output_system
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.outcome import Outcome, Result
from trimtab_controller.model.plan import Actuator, Hold, Plan
from trimtab_controller.model.reason import WAITING

PUBLISH, HPA, EVENT, STATE = "publish", "hpa", "event", "state"
_DOWN = (Unreachable, TimedOut, Throttled)

type Task = tuple[LoadPolicy, Plan]


@dataclass
class WriteBatch:
    """One tick's writes to one system. Once it is down or leadership is lost, the rest fail without being attempted."""

    system: str
    fence: Fence
    deadline: Deadline
    outcomes: dict[tuple[str, str], list[Outcome]] = field(default_factory=dict)
    stopped: tuple[Result, str] | None = None

    def run(self, policy: str, actuator: str, effect: Callable[[], Iterable[Outcome] | None]) -> None:
        """Run one write, and store its outcomes. An exception becomes a failed outcome."""
        self.outcomes[policy, actuator] = list(self._outcomes(policy, actuator, effect))

    def _outcomes(
        self, policy: str, actuator: str, effect: Callable[[], Iterable[Outcome] | None]
    ) -> Iterable[Outcome]:
        """Run one write unless the batch has stopped, and return its outcomes. An outage stops the batch."""
        if self.stopped is None and not self.fence.valid():
            self.stopped = (Result.REFUSED, "this replica no longer leads")
        if self.stopped is None and self.deadline.expired():
            self.stopped = (Result.FAILED, "no time left in this tick")
        if self.stopped is not None:
            return [self._outcome(policy, actuator, *self.stopped)]
        try:
            return effect() or ()
        except LostLease as error:
            if not self.fence.valid():  # else it is this policy's fence in Redis alone that says so
                self.stopped = (Result.REFUSED, str(error))
            return [self._outcome(policy, actuator, Result.REFUSED, str(error))]
        except DependencyError as error:
            # Any number of objects may be broken at once, and none of them may block the other policies' writes.
            is_isolated = isinstance(error, Unreachable) and error.server_answered
            if isinstance(error, _DOWN) and not is_isolated:
                self.stopped = (Result.FAILED, error.message)
            return [self._outcome(policy, actuator, Result.FAILED, error.message)]
        except Exception as error:  # noqa: BLE001 - a bug in one policy's effect must not stop the others
            return [Outcome(policy, actuator, Result.FAILED, _describe_bug(error))]

    def _outcome(self, policy: str, actuator: str, result: Result, detail: str) -> Outcome:
        """Build an outcome, naming this batch's system if the write failed."""
        return Outcome(policy, actuator, result, detail, self.system if result is Result.FAILED else "")


def reportable_holds(plan: Plan) -> list[Hold]:
    """Return the plan's holds that deserve an Event: those on the HPA, other than waiting for the next step."""
    return [hold for hold in plan.holds if hold.actuator is Actuator.HPA and hold.reason.code not in WAITING]


def has_effect(actuator: str, policy: LoadPolicy, plan: Plan) -> bool:
    """Return whether a plan has anything to write for this actuator, and its policy is in `enforce` mode."""
    if policy.spec.mode is not Mode.ENFORCE:
        return False
    if actuator == PUBLISH:
        return plan.publish is not None or plan.hpa_seen is not None
    if actuator == OUTPUT:
        return bool(output_system(policy)) and plan.publish is not None and plan.publish.limit is not None
    scales = plan.hpa is not None or plan.scale is not None or plan.resize is not None
    return scales if actuator == HPA else policy.spec.scaling is not None and bool(reportable_holds(plan))


def _describe_bug(error: Exception) -> str:
    """Describe an unexpected exception in one line, with the file and line that raised it."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"a bug in Trimtab: {type(error).__name__}: {error} ({Path(frame.filename).name}:{frame.lineno})"
