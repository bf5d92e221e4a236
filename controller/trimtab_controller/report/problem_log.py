"""One clear line when something breaks, one when it is well again, and silence in between."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from structlog.typing import FilteringBoundLogger

from trimtab_controller.model.problem import Problem

REMIND_AFTER_SECONDS = 600.0


@dataclass(slots=True)
class _Open:
    message: str
    since: float
    said_at: float


Name = tuple[str, str]
"""The system, and the policy if the trouble is that policy's alone, else an empty text."""


def systems_down(problems: Iterable[Problem]) -> set[str]:
    """The systems that failed as a whole.

    A policy that asks for what is not there says nothing of them, nor does an answer that lacks something: a warning that
    Prometheus gives with every answer must not keep a replica from ever being ready.
    """
    return {problem.system for problem in problems if not problem.policy and not problem.partial}


@dataclass(slots=True)
class ProblemLog:
    """Remembers which systems are in trouble, and which policies with them."""

    log: FilteringBoundLogger
    _open: dict[Name, _Open] = field(default_factory=dict)

    def forget(self, kept: Collection[str]) -> None:
        """Drop what is open of other policies, whose trouble another replica tells from now on."""
        self._open = {name: told for name, told in self._open.items() if not name[1] or name[1] in kept}

    def report(self, problems: Iterable[Problem], at: float, waiting: Collection[str] = ()) -> None:
        """Log what is new, what changed its words after a while, and what is over.

        Args:
            at: seconds since the epoch.
            waiting: policies that were not looked at: it is not known whether their trouble is over.
        """
        now: dict[Name, str] = {}
        for problem in problems:
            now.setdefault((problem.system, problem.policy), problem)
        for name, line in now.items():
            open_problem = self._open.get(name)
            if open_problem is None:
                self._open[name] = _Open(line, at, at)
                self.log.warning("problem", **_fields(name), message=line)
            elif at - open_problem.said_at >= REMIND_AFTER_SECONDS:
                open_problem.message, open_problem.said_at = line, at
                self.log.warning("problem", **_fields(name), message=line, for_seconds=round(at - open_problem.since))
        # While a system is down it is not known whether a policy's own trouble with it is over.
        over = [name for name in self._open if name not in now and (name[0], "") not in now and name[1] not in waiting]
        for name in over:
            ended = self._open.pop(name)
            self.log.info("recovered", **_fields(name), after_seconds=round(at - ended.since, 1))


def _fields(name: Name) -> dict[str, str]:
    system, policy = name
    return {"system": system, "policy": policy} if policy else {"system": system}
