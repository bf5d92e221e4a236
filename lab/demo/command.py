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
from lab.demo.environment import DemoEnvironment
from lab.demo.results import DemoResults, JsonLinesTail
from lab.demo.view import View, take_snapshot
from lab.load import Phase
from lab.process import LabError
from trimtab_controller.errors import ConfigError

REFRESH_SECONDS = 0.5
EXIT_INTERRUPTED = 130
EXIT_TERMINATED = 143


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
    with _sigterm_as_interrupt(), tempfile.TemporaryDirectory(prefix="trimtab-demo-") as folder:
        try:
            return _run_demo(Path(folder), view, json_file, keep=keep)
        except KeyboardInterrupt as interrupt:
            view.print_line("stopped; nothing is left running")
            return EXIT_TERMINATED if interrupt.args else EXIT_INTERRUPTED


def _run_demo(folder: Path, view: View, json_file: str | None, *, keep: bool) -> int:
    with _uninterruptible_shutdown(DemoEnvironment(folder, view.print_line)) as environment:
        results = DemoResults()
        _run_phases(environment, results, view)
        json_summary = summary.build_json(results, scenario.PHASES, environment.kubernetes)
        for line in summary.format_summary(results, scenario.PHASES, environment.kubernetes):
            view.print_line(line)
        if results.began_at is not None:
            view.print_line("")
            duration_seconds = sum(phase.seconds for phase in scenario.PHASES)
            for line in backtest.format_backtest(
                environment.prometheus.url, environment.policy, environment.hpa(), results.began_at, duration_seconds
            ):
                view.print_line(line)
        if json_file is not None:
            Path(json_file).write_text(json.dumps(json_summary, indent=1) + "\n", encoding="utf-8")
        if keep:
            _keep_running(environment, view)
        return 0 if json_summary["ok"] else 1


def _run_phases(environment: DemoEnvironment, results: DemoResults, view: View) -> None:
    """Run all load phases, collecting the results and updating the display."""
    rows, log = JsonLinesTail(environment.rows), JsonLinesTail(environment.decisions)
    view.print_line(f"watch it in a browser: {environment.urls()['page']}")
    view.print_line(f"one URL for the model servers, for curl and OpenAI's clients: {environment.url}/v1")
    view.print_line(f"  curl {environment.url}/v1/completions -d '{{}}'")
    environment.start_load(scenario.PHASES)
    total = sum(phase.seconds for phase in scenario.PHASES)
    slow_from = _phase_start_seconds(scenario.SLOW)
    slowed = ""
    with view.live_display():
        while environment.load.running():
            _collect_results(rows, log, results)
            environment.check_running()
            if results.began_at is not None:
                elapsed = time.time() - results.began_at
                if not slowed and elapsed >= slow_from:
                    slowed = environment.slow_down(scenario.SLOWED_INDEX, scenario.SLOWDOWN)
                phase = _phase_at(elapsed)
                view.show(take_snapshot(environment, results, phase=phase, elapsed=elapsed, total=total, slowed=slowed))
            environment.load.wait(REFRESH_SECONDS)
    _collect_results(rows, log, results)
    if environment.load.returncode() != 0:
        raise LabError("the load generator failed: " + " ".join(environment.load.last_lines()))


def _collect_results(rows: JsonLinesTail, log: JsonLinesTail, results: DemoResults) -> None:
    for row in rows.read():
        results.add_load_row(row)
    for record in log.read():
        results.add_log_record(record)


def _keep_running(environment: DemoEnvironment, view: View) -> None:
    """Keep all components running under the initial load until Ctrl-C."""
    # The checks have already run, so Ctrl-C at any point here is a normal exit.
    with contextlib.suppress(KeyboardInterrupt):
        environment.start_load(scenario.KEEP_RUNNING_PHASES)
        view.print_line("\nStill running, with load; Ctrl-C stops everything.")
        for name, url in environment.urls().items():
            view.print_line(f"  {name + ':':<14} {url}")
        view.print_line(
            f"  try: trimtab plan --policies {environment.policies}"
            f" --prometheus-url {environment.prometheus.url} --redis-url"
            f" {environment.redis.url} --kubernetes kubeconfig --kubeconfig {environment.cluster.kubeconfig}"
        )
        while True:
            environment.check_running()
            time.sleep(1.0)
    view.print_line("stopping")


def _phase_at(elapsed: float) -> Phase:
    started = (phase for phase in reversed(scenario.PHASES) if elapsed >= _phase_start_seconds(phase.name))
    return next(started, scenario.PHASES[0])


def _phase_start_seconds(name: str) -> float:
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
def _uninterruptible_shutdown(environment: DemoEnvironment) -> Iterator[DemoEnvironment]:
    """Start the demo's components, and ignore further signals while they shut down."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(environment)
        stack.callback(signal.signal, signal.SIGINT, signal.SIG_IGN)
        stack.callback(signal.signal, signal.SIGTERM, signal.SIG_IGN)
        yield environment


@contextlib.contextmanager
def _sigterm_as_interrupt() -> Iterator[None]:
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
