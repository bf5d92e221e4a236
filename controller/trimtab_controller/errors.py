"""Every error that Trimtab raises on purpose, and what the loop does with each.

* TrimtabError
  + ConfigError             wrong flags, settings or policies: one line, exit 2
    - PolicyError           carries every fault of a set of policy files
  + DependencyError         another system did not do as asked: the part that asked holds, the others go on
    - Unreachable           refused, reset, no such host, or the server says it is broken (5xx)
    - TimedOut              no answer within the call's own limit
    - Denied                credentials are missing, wrong or not allowed to do this (401, 403)
    - Rejected              the request itself is wrong (400, 422): the same request will fail again
    - Conflict              another client changed or owns the object (409)
    - Throttled             asked to come back later (429); never slept on, the next tick is the retry
    - NotFound              no such object (404)
  + LostLease               this replica may no longer act: nothing more is written until it leads again

Any other exception is a bug in Trimtab: the loop logs it with its traceback, holds, and goes on.
"""

from __future__ import annotations

from dataclasses import dataclass

from trimtab_controller.terminal import printable


class TrimtabError(Exception):
    """The root of the tree above."""


class ConfigError(TrimtabError):
    """A setting, flag or policy is wrong."""


@dataclass(frozen=True, slots=True, order=True)
class Fault:
    """One thing wrong in one policy file, where and what; `policy` is the one that it stops, empty when that is not known.

    `line` is 0 for a file or folder that cannot be read.
    """

    file: str
    line: int
    field: str
    message: str
    policy: str = ""

    def __str__(self) -> str:
        """`file:line: field: message`, the form that editors and CI logs make clickable."""
        where = f"{self.file}:{self.line}" if self.line else self.file
        return f"{where}: {self.field}: {self.message}" if self.field else f"{where}: {self.message}"


@dataclass(frozen=True, slots=True, order=True)
class Outdated(Fault):
    """Something that a policy has from an earlier release: it is read, and stops nothing; the message says what to write today."""

    def __str__(self) -> str:
        """As a fault's, with the word that compilers have."""
        return f"{self.file}:{self.line}: warning: {self.field}: {self.message}"


@dataclass(frozen=True, slots=True, order=True)
class Suspicious(Fault):
    """A warning about a valid value that is probably a mistake, or about a policy file that is not loaded."""

    def __str__(self) -> str:
        """Format it as `file:line: warning: field: message`, omitting the parts that are not known."""
        where = f"{self.file}:{self.line}" if self.line else self.file
        return ": ".join(part for part in (where, "warning", self.field, self.message) if part)


class PolicyError(ConfigError):
    """A set of policy files with at least one fault. `faults` holds them all, in order."""

    def __init__(self, faults: tuple[Fault, ...]) -> None:
        super().__init__("\n".join(str(fault) for fault in faults))
        self.faults = faults


class DependencyError(TrimtabError):
    """Another system did not do as asked.

    Args:
        system: which one, as a user would name it: `Prometheus`, `Redis`, `Kubernetes`.
        message: what happened, one line, with no credentials in it.
    """

    def __init__(self, system: str, message: str) -> None:
        message = printable(message)  # it may be the other system's own words
        super().__init__(f"{system}: {message}")
        self.system = system
        self.message = message


class Unreachable(DependencyError):
    """Refused, reset, no such host, or the server says it is broken (5xx).

    Args:
        server_answered: the server itself reported the failure, so it may concern this one request only.
    """

    def __init__(self, system: str, message: str, *, server_answered: bool = False) -> None:
        super().__init__(system, message)
        self.server_answered = server_answered


class TimedOut(DependencyError):
    """No answer within the call's own limit."""


class Denied(DependencyError):
    """Credentials are missing, wrong, or not allowed to do this (401, 403)."""


class Rejected(DependencyError):
    """The request itself is wrong (400, 422)."""


class Conflict(DependencyError):
    """Another client changed or owns the object (409)."""


class Throttled(DependencyError):
    """Asked to come back later (429)."""


class NotFound(DependencyError):
    """No such object (404)."""


def unreadable(system: str, error: Exception) -> DependencyError:
    """What a reader says of an answer that it could not read, whatever went wrong: the fault is the answer's."""
    if isinstance(error, DependencyError):
        return error
    return Rejected(system, f"the answer cannot be read ({type(error).__name__})")


class LostLease(TrimtabError):
    """This replica may no longer act."""
