"""Deduplicated logging of problems: once when one starts, periodically while it lasts, and once on recovery."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from structlog.typing import FilteringBoundLogger

from trimtab_controller.model.problem import Problem

REMIND_AFTER_SECONDS = 600.0
"""How often an ongoing problem is logged again. Shorter is easier to notice, but noisier."""


@dataclass(slots=True)
class _OpenProblem:
    """An ongoing problem: its message, when it began, and when it was last logged."""

    message: str
    since: float
    logged_at: float


ProblemKey = tuple[str, str]
"""The system, and the policy key if only that policy is affected, else an empty string."""


def systems_down(problems: Iterable[Problem]) -> set[str]:
    """Return the systems that failed entirely, ignoring per-policy problems and partial results.

    Otherwise a warning that Prometheus attaches to every response would keep a replica from becoming ready.
    """
    return {problem.system for problem in problems if not problem.policy and not problem.partial}


@dataclass(slots=True)
class ProblemLog:
    """A logger of the start, continuation and end of each system's and policy's problems."""

    log: FilteringBoundLogger
    _open: dict[ProblemKey, _OpenProblem] = field(default_factory=dict)

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the ongoing problems of policies that are not in `kept`, without logging a recovery."""
        self._open = {name: problem for name, problem in self._open.items() if not name[1] or name[1] in kept}

    def report(self, problems: Iterable[Problem], at: float, waiting: Collection[str] = ()) -> None:
        """Log new problems, reminders of long-running ones, and recoveries.

        Args:
            at: the current Unix time.
            waiting: the policies that this tick skipped, whose problems may not be over.
        """
        current: dict[ProblemKey, str] = {}
        for problem in problems:
            current.setdefault((problem.system, problem.policy), problem)
        for name, line in current.items():
            open_problem = self._open.get(name)
            if open_problem is None:
                self._open[name] = _OpenProblem(line, at, at)
                self.log.warning("problem", **_fields(name), message=line)
            elif at - open_problem.logged_at >= REMIND_AFTER_SECONDS:
                open_problem.message = line
                open_problem.logged_at = at
                self.log.warning("problem", **_fields(name), message=line, for_seconds=round(at - open_problem.since))
        # While a system is down it is not known whether a policy's own trouble with it is over.
        recovered = [
            name
            for name in self._open
            if name not in current and (name[0], "") not in current and name[1] not in waiting
        ]
        for name in recovered:
            ended = self._open.pop(name)
            self.log.info("recovered", **_fields(name), after_seconds=round(at - ended.since, 1))


def _fields(name: ProblemKey) -> dict[str, str]:
    """Build the log fields for a problem: its system and, if any, its policy."""
    system, policy = name
    return {"system": system, "policy": policy} if policy else {"system": system}
