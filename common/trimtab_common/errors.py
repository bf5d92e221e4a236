"""The errors that Trimtab raises deliberately, and how the control loop handles them.

* TrimtabError
  + ConfigError             invalid flags, settings or policies: one line, exit code 2
    - PolicyError           carries every error in a set of policy files
  + DependencyError         a call to another system failed: the affected part holds, and the rest continues
    - Unreachable           connection refused or reset, unknown host, or a server error (5xx)
    - TimedOut              no response within the call's timeout
    - Denied                missing, wrong or insufficient credentials (401, 403)
    - Rejected              an invalid request (400, 422), which would fail again
    - Conflict              another client changed or owns the object (409)
    - Throttled             rate limited (429); a tick never sleeps, but leaves the retry to the next
    - NotFound              no such object (404)
  + LostLease               this replica is no longer the leader, and writes nothing until it is again

Any other exception is a bug: the loop logs its traceback, changes nothing, and continues.
"""

from dataclasses import dataclass
from traceback import clear_frames

from trimtab_common.terminal import printable


class TrimtabError(Exception):
    """The base class of all errors that Trimtab raises deliberately."""


class ConfigError(TrimtabError):
    """A setting, flag or policy is invalid."""


@dataclass(frozen=True, slots=True, order=True)
class Fault:
    """A validation error in a policy file.

    `policy` is the key of the affected policy, if known. `line` is 0 if the file or folder cannot be read.
    """

    file: str
    line: int
    field: str
    message: str
    policy: str = ""

    def __str__(self) -> str:
        """Format it as `file:line: field: message`, which editors and CI logs turn into a link."""
        where = f"{self.file}:{self.line}" if self.line else self.file
        return f"{where}: {self.field}: {self.message}" if self.field else f"{where}: {self.message}"


@dataclass(frozen=True, slots=True, order=True)
class DeprecatedUsage(Fault):
    """A warning about accepted syntax that YAML 1.2 has dropped. The message shows the replacement."""

    def __str__(self) -> str:
        """Format it as `file:line: warning: field: message`."""
        return f"{self.file}:{self.line}: warning: {self.field}: {self.message}"


@dataclass(frozen=True, slots=True, order=True)
class Suspicious(Fault):
    """A warning about a valid value that is probably a mistake, or about a policy file that is not loaded."""

    def __str__(self) -> str:
        """Format it as `file:line: warning: field: message`, omitting the parts that are not known."""
        where = f"{self.file}:{self.line}" if self.line else self.file
        return ": ".join(part for part in (where, "warning", self.field, self.message) if part)


class PolicyError(ConfigError):
    """One or more policy files are invalid. `faults` holds every error, in order."""

    def __init__(self, faults: tuple[Fault, ...]) -> None:
        super().__init__("\n".join(str(fault) for fault in faults))
        self.faults = faults


class DependencyError(TrimtabError):
    """A call to another system failed.

    Args:
        system: `Prometheus`, `Redis` or `Kubernetes`.
        message: a one-line description without credentials.

    Attributes:
        retry_after_seconds: how long the system asked its client to wait; 0 if it did not say.
    """

    retry_after_seconds = 0.0

    def __init__(self, system: str, message: str) -> None:
        message = printable(message)  # it may quote the other system
        super().__init__(f"{system}: {message}")
        self.system = system
        self.message = message


class Unreachable(DependencyError):
    """The connection was refused or reset, the host is unknown, or the server failed (5xx).

    Args:
        server_answered: the server itself reported the failure, so it may concern this one request only.
    """

    def __init__(self, system: str, message: str, *, server_answered: bool = False) -> None:
        super().__init__(system, message)
        self.server_answered = server_answered


class TimedOut(DependencyError):
    """No response arrived within the call's timeout."""


class Denied(DependencyError):
    """Credentials are missing, wrong, or not allowed to do this (401, 403)."""


class Rejected(DependencyError):
    """The request or its response is invalid (400, 422), so a retry would fail too."""


class Conflict(DependencyError):
    """Another client changed or owns the object (409)."""


class Throttled(DependencyError):
    """The server is rate limiting requests (429)."""


class NotFound(DependencyError):
    """No such object (404)."""


def drop_frames[E: BaseException](error: E) -> E:
    """Remove an error's traceback and causes, so that it can be stored, and return it.

    Their frames hold the response that was being read. They usually also hold whatever stores the error, and the
    garbage collector may not free that cycle for many ticks.
    """
    chain: list[BaseException] = [error]
    while chain:
        link = chain.pop()
        chain += filter(None, (link.__cause__, link.__context__))
        clear_frames(link.__traceback__)
        link.__traceback__ = link.__cause__ = link.__context__ = None
    return error


def as_dependency_error(system: str, error: Exception) -> DependencyError:
    """Drop a caught error's frames. Unless it is a `DependencyError`, wrap it as an unreadable response."""
    drop_frames(error)
    if isinstance(error, DependencyError):
        return error
    return Rejected(system, f"the answer cannot be read ({type(error).__name__})")


class LostLease(TrimtabError):
    """This replica is no longer the leader, and must not write."""
