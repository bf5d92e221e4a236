"""Deduplicated logging of problems: once when one starts, periodically while it lasts, and once on recovery."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from structlog.typing import FilteringBoundLogger

from trimtab._outage_log import Outage
from trimtab_controller.model.problem import Problem

type ProblemKey = tuple[str, str]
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
    _outages: dict[ProblemKey, Outage] = field(default_factory=dict)

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the ongoing problems of policies that are not in `kept`, without logging a recovery."""
        self._outages = {name: outage for name, outage in self._outages.items() if not name[1] or name[1] in kept}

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
            outage = self._outages.setdefault(name, Outage(takes_turns=False))
            if outage.record_failure(line, at):
                age = {"for_seconds": round(at - outage.started_at)} if at > outage.started_at else {}
                self.log.warning("problem", **_fields(name), message=line, **age)
        for name, outage in self._outages.items():
            system, policy = name
            # While a system is down it is not known whether a policy's own trouble with it is over.
            if name in current or (system, "") in current or policy in waiting:
                continue
            if (seconds := outage.record_success(at)) is not None:
                self.log.info("recovered", **_fields(name), after_seconds=round(seconds, 1))


class BugLog:
    """A logger of the unexpected exceptions of a loop, which would repeat each traceback in every run."""

    def __init__(self, log: FilteringBoundLogger, consequence: str) -> None:
        self._log = log
        self._consequence = consequence
        self._outage = Outage(takes_turns=False)

    def report(self, bug: BaseException, now: float) -> None:
        """Log an exception if it is a new one, or a reminder is due."""
        if self._outage.record_failure(repr(bug), now):
            self._log.error("bug", exc_info=bug, message=f"please report this; {self._consequence}")


def _fields(name: ProblemKey) -> dict[str, str]:
    """Build the log fields for a problem: its system and, if any, its policy."""
    system, policy = name
    return {"system": system, "policy": policy} if policy else {"system": system}
