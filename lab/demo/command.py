"""The demo command: parse the flags, run the scenario, and print the summary."""

from __future__ import annotations

import argparse
import contextlib
import json
import signal
import tempfile
import time
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path
from types import FrameType

from rich.console import Console

from lab.demo import backtest, scenario, summary
from lab.demo.environment import Stage
from lab.demo.results import Tail, Tally
from lab.demo.view import View, observe
from lab.load import Phase
from lab.process import LabError
from trimtab_controller.errors import ConfigError

EVERY_SECONDS = 0.5
INTERRUPTED = 130
TERMINATED = 143


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the demo's flags to the parser."""
    parser.add_argument("--json", metavar="FILE", help="write the summary to FILE as JSON")
    parser.add_argument("--keep", action="store_true", help="leave everything running afterwards, until Ctrl-C")


def run(args: argparse.Namespace) -> int:
    """Run the demo with parsed arguments and return its exit code."""
    return demo_main(args.json, args.keep)


def demo_main(json_file: str | None, keep: bool) -> int:
    """Run the demo, optionally writing a JSON summary and keeping the components running afterwards.

    Returns:
        0 if all checks pass, 1 if one fails, 130 after Ctrl-C, and 143 after SIGTERM.

    Raises:
        ConfigError: the summary cannot be written to `json_file`; nothing was started.
        LabError: a component failed to start or exited; everything is stopped.
    """
    _check_writable(json_file)
    view = View(Console())
    with _terminate_like_an_interrupt(), tempfile.TemporaryDirectory(prefix="trimtab-demo-") as folder:
        try:
            return _play(Path(folder), view, json_file, keep=keep)
        except KeyboardInterrupt as interrupt:
            view.say("stopped; nothing is left running")
            return TERMINATED if interrupt.args else INTERRUPTED


def _play(folder: Path, view: View, json_file: str | None, *, keep: bool) -> int:
    with _uninterrupted_end(Stage(folder, view.say)) as stage:
        tally = Tally()
        _story(stage, tally, view)
        result = summary.as_json(tally, scenario.PHASES, stage.kubernetes)
        for line in summary.lines(tally, scenario.PHASES, stage.kubernetes):
            view.say(line)
        if tally.began_at is not None:
            view.say("")
            lasted = sum(phase.seconds for phase in scenario.PHASES)
            for line in backtest.lines(stage.prometheus.url, stage.policy, stage.hpa(), tally.began_at, lasted):
                view.say(line)
        if json_file is not None:
            Path(json_file).write_text(json.dumps(result, indent=1) + "\n", encoding="utf-8")
        if keep:
            _keep(stage, view)
        return 0 if result["ok"] else 1


def _story(stage: Stage, tally: Tally, view: View) -> None:
    """Run all load phases, collecting the results and updating the display."""
    rows, log = Tail(stage.rows), Tail(stage.decisions)
    view.say(f"watch it in a browser: {stage.urls()['page']}")
    view.say(f"one URL for the model servers, for curl and OpenAI's clients: {stage.url}/v1")
    view.say(f"  curl {stage.url}/v1/completions -d '{{}}'")
    stage.play(scenario.PHASES)
    total = sum(phase.seconds for phase in scenario.PHASES)
    slow_from = _start_of(scenario.SLOW)
    slowed = ""
    with view.playing():
        while stage.load.running():
            _read(rows, log, tally)
            stage.check()
            if tally.began_at is not None:
                elapsed = time.time() - tally.began_at
                if not slowed and elapsed >= slow_from:
                    slowed = stage.slow_down(scenario.SLOWED, scenario.SLOWDOWN)
                phase = _phase_at(elapsed)
                view.show(observe(stage, tally, phase=phase, elapsed=elapsed, total=total, slowed=slowed))
            stage.load.wait(EVERY_SECONDS)
    _read(rows, log, tally)
    if stage.load.returncode() != 0:
        raise LabError("the load generator failed: " + " ".join(stage.load.last_lines()))


def _read(rows: Tail, log: Tail, tally: Tally) -> None:
    for row in rows.read():
        tally.take_row(row)
    for record in log.read():
        tally.take_record(record)


def _keep(stage: Stage, view: View) -> None:
    """Keep all components running under the initial load until Ctrl-C."""
    # The checks have already run, so Ctrl-C at any point here is a normal exit.
    with contextlib.suppress(KeyboardInterrupt):
        stage.play(scenario.KEPT)
        view.say("\nStill running, with load; Ctrl-C stops everything.")
        for name, url in stage.urls().items():
            view.say(f"  {name + ':':<14} {url}")
        view.say(
            f"  try: trimtab plan --policies {stage.policies} --prometheus-url {stage.prometheus.url} --redis-url"
            f" {stage.redis.url} --kubernetes kubeconfig --kubeconfig {stage.cluster.kubeconfig}"
        )
        while True:
            stage.check()
            time.sleep(1.0)
    view.say("stopping")


def _phase_at(elapsed: float) -> Phase:
    started = (phase for phase in reversed(scenario.PHASES) if elapsed >= _start_of(phase.name))
    return next(started, scenario.PHASES[0])


def _start_of(name: str) -> float:
    """Return the seconds from the start of the load to the named phase."""
    return sum(phase.seconds for phase in takewhile(lambda phase: phase.name != name, scenario.PHASES))


def _check_writable(json_file: str | None) -> None:
    """Raise ConfigError before the demo starts if the summary file cannot be written."""
    if json_file is not None:
        try:
            with Path(json_file).open("a", encoding="utf-8"):
                pass
        except OSError as error:
            raise ConfigError(f"--json {json_file}: {error.strerror}") from error


@contextlib.contextmanager
def _uninterrupted_end(stage: Stage) -> Iterator[Stage]:
    """Start the demo's components, and ignore further signals while they shut down."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(stage)
        stack.callback(signal.signal, signal.SIGINT, signal.SIG_IGN)
        stack.callback(signal.signal, signal.SIGTERM, signal.SIG_IGN)
        yield stage


@contextlib.contextmanager
def _terminate_like_an_interrupt() -> Iterator[None]:
    """Turn SIGTERM into KeyboardInterrupt, and restore the signal handlers on exit."""

    def interrupt(number: int, _: FrameType | None) -> None:
        raise KeyboardInterrupt(number)

    before = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    # A shell starts background jobs with SIGINT ignored, but an explicit SIGINT should still stop the demo.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
