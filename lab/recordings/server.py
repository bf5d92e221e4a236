"""What the recorder and the replay need to know about a server."""

import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from lab.process import Process, http_ready
from lab.recordings.install import Installation
from lab.recordings.load import Load, Request, State
from trimtab_common.signals import Signal

APPS = Path(__file__).parent / "apps"
STOP_GRACE_SECONDS = 30.0
"""Long enough for an orderly shutdown, which alone ends workers that have process groups of their own."""
_NO_TELEMETRY = {
    "DO_NOT_TRACK": "1",
    "BENTOML_DO_NOT_TRACK": "True",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "HF_HUB_OFFLINE": "1",
    "RAY_USAGE_STATS_ENABLED": "0",
}


@dataclass(frozen=True)
class Site:
    """Where a server runs for one state: its installed program, and an empty folder."""

    program: Path
    folder: Path
    state: State
    cleanup: ExitStack

    def run(self, *command: str | Path, ready_url: str, env: Mapping[str, str] | None = None) -> Process:
        """Start a process that can import `apps/`, wait until the URL answers, and stop it after the recording."""
        base = {
            "HOME": str(self.folder),
            "TMPDIR": str(self.folder),
            "PATH": f"{self.program.parent}:{os.defpath}",
            "PYTHONPATH": str(APPS),
            "OMP_NUM_THREADS": "1",
        }
        process = Process.start(
            f"{self.state} server",
            [str(part) for part in command],
            log=self.folder / "log",
            env={**base, **_NO_TELEMETRY, **(env or {})},
            folder=self.folder,
            ready=http_ready(ready_url),
        )
        self.cleanup.callback(process.stop, STOP_GRACE_SECONDS)
        return process


class Endpoints(NamedTuple):
    """A running server's base URL for requests, and the URL of its metrics page."""

    url: str
    metrics_url: str


class Reading(Enum):
    """How a signal differs from the truth."""

    ABSENT = auto()
    LOW = auto()
    HIGH = auto()


class Remedy(Enum):
    """What Trimtab does about a blind spot."""

    CANNOT_SHOW = auto()
    """The preset's `cannot_show` names the signal."""
    UNSEEN_WAIT = auto()
    """The preset's `unseen_wait` says where requests wait."""
    SCRAPE_WAIT = auto()
    """The controller adds the wait that the scrapes show."""
    SILENCE = auto()
    """The controller sees that the scrapes time out, and warns with the preset's `async_page`."""
    SUCCESSES_ONLY = auto()
    """Nothing: the server times only its successes, so quick refusals cannot make it look fast."""


@dataclass(frozen=True)
class BlindSpot:
    """Signals that a server's metrics cannot show in some states, and why."""

    signals: tuple[Signal, ...]
    reading: Reading
    why: str
    states: tuple[State, ...] = tuple(State)
    remedy: Remedy = Remedy.CANNOT_SHOW


SOCKET_WAIT = BlindSpot(
    (Signal.LATENCY, Signal.LATENCY_QUANTILE, Signal.IN_FLIGHT),
    Reading.LOW,
    "requests wait in the socket, before the server's timer starts",
    states=(State.FULL,),
    remedy=Remedy.SCRAPE_WAIT,
)
"""The blind spot of any server whose model blocks its event loop."""


@dataclass(frozen=True)
class Server:
    """A real server with one set of options.

    Args:
        options: how it is set up, in a sentence that is saved with its recordings.
        install: installs all that it needs. `start` has no network.
        probe: its health check, which the probed state sends `probe_rps` times a second.
        key: the policy's `instances.key`, under which the recording must have one instance.
        selector: further labels for the policy's `instances.selector`.
        kept_metrics: a pattern for the start of the names to save, if the whole page is too large.
        is_heavy: whether its states must be recorded one after another.
    """

    name: str
    preset: str
    options: str
    install: Callable[[], Installation]
    start: Callable[[Site], Endpoints]
    loads: Mapping[State, Load]
    probe: Request
    probe_rps: float = 20.0
    key: str = "instance"
    selector: Mapping[str, str] = field(default_factory=dict)
    kept_metrics: str = ""
    is_heavy: bool = False
    blind_spots: tuple[BlindSpot, ...] = ()
