"""The problems at the top of the dashboard: rejected policy files, and dependencies that fail."""

from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from trimtab_common.errors import Fault
from trimtab_common.policy.load import GPU_POOL
from trimtab_common.policy.store import PolicySet
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import SYSTEMS

NEXT_STEPS = {
    "Prometheus": "Check that it is running, and that --prometheus-url and its credentials are right. "
    "Until then, the weights stay as they are and nothing is lowered.",
    "Redis": "Check that it is running and accepts writes, and that --redis-url and its credentials are right. "
    "Until then, no limit or weights are published.",
    "Kubernetes": "Check that the API server is reachable, and that the controller's Role allows the request. "
    "Until then, replica bounds stay as they are.",
}


class _Rejection(NamedTuple):
    """An error in a policy file, and the active policies that it concerns."""

    fault: Fault
    has_last_good: bool
    policies: frozenset[str]


class DashboardProblems:
    """The current problems that are not one service's own. Each value is replaced whole, for the HTTP thread."""

    def __init__(self) -> None:
        self._rejections: tuple[_Rejection, ...] = ()
        self._failures: Mapping[str, tuple[Problem, float]] = {}
        """By system, its problem and when that began."""

    def record_policies(self, state: PolicySet) -> None:
        """Record the current errors in the policy files."""
        self._rejections = tuple(
            _Rejection(fault, state.has_last_good(fault), _affected_policies(state, fault)) for fault in state.faults
        )

    def record_tick(self, problems: Iterable[Problem], asked: Collection[str], at: float) -> None:
        """Record a tick's problems. A system that the tick did not ask keeps its state."""
        failures = {
            system: each for system, each in self._failures.items() if system in SYSTEMS and system not in asked
        }
        shared = [problem for problem in problems if not problem.policy]
        for problem in sorted(shared, key=lambda each: not each.partial):  # an outage replaces a warning
            _, since = self._failures.get(problem.system, (problem, at))
            failures[problem.system] = problem, since
        self._failures = failures

    def as_json(self, policy: str | None = None) -> dict[str, Any]:
        """Return all problems as JSON, or those that concern one policy."""
        rejections = [each for each in self._rejections if policy is None or policy in each.policies]
        return {
            "rejected": [
                {"error": str(each.fault), "has_last_good": each.has_last_good, "policies": sorted(each.policies)}
                for each in rejections
            ],
            "dependencies": [
                {
                    "system": system,
                    "is_down": not problem.partial,
                    "since": since,
                    "error": problem.removeprefix(f"{system}: "),
                    "next_step": "" if problem.partial else NEXT_STEPS.get(system, ""),
                }
                for system, (problem, since) in sorted(self._failures.items())
            ],
        }


def _affected_policies(state: PolicySet, fault: Fault) -> frozenset[str]:
    """Return the keys of the active policies that an error in a policy, GPU pool, file or folder concerns."""
    if fault.policy == GPU_POOL:
        return frozenset(policy.key for policy in state.policies if policy.gpu_pool)
    if fault.policy:
        return frozenset(policy.key for policy in state.policies if policy.key == fault.policy)
    return frozenset(item.policy.key for item in state.loaded if fault.file in (item.file, str(Path(item.file).parent)))
