"""The problems at the top of the dashboard: rejected policy files, and dependencies that fail."""

from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from trimtab_common.errors import Fault
from trimtab_common.policy.load import GPU_POOL
from trimtab_common.policy.store import PolicySet
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import SYSTEMS, Snapshot
from trimtab_controller.model.state import retain_only

NEXT_STEPS = {
    "Prometheus": "Check that it is running, and that --prometheus-url and its credentials are right. "
    "Until then, the services that need it keep their weights, and nothing of theirs is lowered.",
    "Redis": "Check that it is running and accepts writes, and that --redis-url and its credentials are right. "
    "Until then, no limit or weights are published.",
    "Kubernetes": "Check that the API server is reachable, and that the controller's Role allows the request. "
    "Until then, replica bounds stay as they are.",
}
OWN_NEXT_STEPS = {
    "Prometheus": "Check that it is running, and that the policy's signals.prometheus is right. "
    "Until then, this service keeps its weights, and nothing is lowered.",
}
"""For an outage that concerns only some policies."""


class _Rejection(NamedTuple):
    """An error in a policy file, and the active policies that it concerns."""

    fault: Fault
    has_last_good: bool
    policies: frozenset[str]


class _Failure(NamedTuple):
    """A dependency's problem, with the first and the last tick that found it."""

    problem: Problem
    since: float
    seen_at: float


type _Failures = Mapping[str, _Failure]
"""By system."""


class DashboardProblems:
    """The current problems of policy files and dependencies. Each value is replaced whole, for the HTTP thread."""

    def __init__(self) -> None:
        self._rejections: tuple[_Rejection, ...] = ()
        self._shared: _Failures = {}
        """The failures that concern every policy that needs their system."""
        self._own: dict[str, _Failures] = {}
        """By policy, the failures that concern only some policies."""
        self._needs: dict[str, Collection[str]] = {}
        """By policy, the shared systems that it needs."""

    def record_policies(self, state: PolicySet) -> None:
        """Record the current errors in the policy files."""
        self._rejections = tuple(
            _Rejection(fault, state.has_last_good(fault), _affected_policies(state, fault)) for fault in state.faults
        )

    def record_tick(self, problems: Iterable[Problem], snapshot: Snapshot) -> None:
        """Record a tick's problems. A system that the tick did not ask keeps its state, as does a skipped policy."""
        problems = [problem for problem in problems if not problem.policy]
        needs = {policy: snapshot.needs.get(policy, snapshot.asked) for policy in snapshot.services}
        not_asked = set(SYSTEMS).difference(*needs.values())
        kept = {system: failure for system, failure in self._shared.items() if system in not_asked}
        self._shared = kept | _track((each for each in problems if not each.affected), self._shared, snapshot.at)
        self._needs |= needs
        for policy in snapshot.services:
            own = (problem for problem in problems if policy in problem.affected)
            self._own[policy] = _track(own, self._own.get(policy, {}), snapshot.at)

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the state of every policy whose key is not in `kept`, and failures that no policy can meet any more."""
        retain_only(kept, self._own, self._needs)
        unneeded = set(SYSTEMS).difference(*self._needs.values())
        self._shared = {system: failure for system, failure in self._shared.items() if system not in unneeded}

    def as_json(self, policy: str | None = None) -> dict[str, Any]:
        """Return the rejections and shared failures as JSON, or all problems that concern one policy."""
        rejections = [each for each in self._rejections if policy is None or policy in each.policies]
        unneeded = set(SYSTEMS).difference(self._needs.get(policy or "", SYSTEMS))
        shared = {system: failure for system, failure in self._shared.items() if system not in unneeded}
        return {
            "rejected": [
                {"error": str(each.fault), "has_last_good": each.has_last_good, "policies": sorted(each.policies)}
                for each in rejections
            ],
            "dependencies": _failures_as_json(shared, NEXT_STEPS) + self.own_as_json(policy or ""),
        }

    def own_as_json(self, policy: str) -> list[dict[str, Any]]:
        """Return the failures that concern a policy, but not all others, as JSON."""
        return _failures_as_json(self._own.get(policy, {}), OWN_NEXT_STEPS)


def _track(problems: Iterable[Problem], earlier: _Failures, at: float) -> dict[str, _Failure]:
    """Return each system's gravest problem, dated from the first tick of its present outage or warning."""
    failures = {}
    for problem in sorted(problems, key=lambda each: not each.partial):  # an outage replaces a warning
        last = earlier.get(problem.system)
        since = last.since if last is not None and last.problem.partial == problem.partial else at
        failures[problem.system] = _Failure(problem, since, at)
    return failures


def _failures_as_json(failures: _Failures, next_steps: Mapping[str, str]) -> list[dict[str, Any]]:
    """Convert failures to JSON, each outage with its system's next step."""
    return [
        {
            "system": system,
            "is_down": not problem.partial,
            "since": since,
            "seen_at": seen_at,
            "error": problem.removeprefix(f"{system}: "),
            "next_step": "" if problem.partial else next_steps.get(system, ""),
        }
        for system, (problem, since, seen_at) in sorted(failures.items())
    ]


def _affected_policies(state: PolicySet, fault: Fault) -> frozenset[str]:
    """Return the keys of the active policies that an error in a policy, GPU pool, file or folder concerns."""
    if fault.policy == GPU_POOL:
        return frozenset(policy.key for policy in state.policies if policy.gpu_pool)
    if fault.policy:
        return frozenset(policy.key for policy in state.policies if policy.key == fault.policy)
    return frozenset(item.policy.key for item in state.loaded if fault.file in (item.file, str(Path(item.file).parent)))
