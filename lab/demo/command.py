"""The demo command: parse the flags, run the scenario, and print the summary."""

import argparse
import contextlib
import json
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from types import FrameType

from rich.console import Console

from lab.demo import scenario, summary
from lab.demo.environment import DemoEnvironment
from lab.demo.runner import ScenarioRunner
from lab.demo.view import View
from lab.mocks.llm.api import CHAT_PATH
from lab.mocks.llm.prompts import MODEL
from trimtab_common.errors import ConfigError

EXIT_INTERRUPTED = 130
EXIT_TERMINATED = 143
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)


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
    with _signals_as_interrupts(), tempfile.TemporaryDirectory(prefix="trimtab-demo-") as folder:
        try:
            return _run_demo(Path(folder), view, json_file, keep=keep)
        except KeyboardInterrupt as interrupt:
            view.print_line("Stopped; nothing is left running")
            return EXIT_TERMINATED if signal.SIGTERM in interrupt.args else EXIT_INTERRUPTED


def _run_demo(folder: Path, view: View, json_file: str | None, *, keep: bool) -> int:
    with DemoEnvironment(folder, view.print_line) as environment:
        # An exception from a signal handler could leak a connection, or cut the shutdown short.
        for number in STOP_SIGNALS:
            signal.signal(number, lambda received, _: environment.request_stop(received))
        view.print_line(f"Dashboard: {environment.dashboard_url}")
        results = ScenarioRunner(environment, view).run()
        view.print_line("For a backtest of the autoscaler, run: .venv/bin/trimtab replay --example\n")
        for line in summary.format_summary(results):
            view.print_line(line)
        json_summary = summary.build_json(results, environment.kubernetes)
        if json_file is not None:
            Path(json_file).write_text(json.dumps(json_summary, indent=1) + "\n", encoding="utf-8")
        if keep:
            _keep_running(environment, view)
        return 0 if json_summary["ok"] else 1


def _keep_running(environment: DemoEnvironment, view: View) -> None:
    """Keep all components running under the initial load until Ctrl-C."""
    # The checks have already run, so Ctrl-C at any point here is a normal exit.
    with contextlib.suppress(KeyboardInterrupt):
        for line in _format_instructions(environment):
            view.print_line(line)
        # Another seed, because the servers have cached the first one's conversations.
        environment.start_load(scenario.KEEP_RUNNING_PHASES, scenario.SEED + 1, environment.folder / "kept.jsonl")
        while True:
            environment.check_running()
            time.sleep(1.0)
    view.print_line("Stopping")


def _format_instructions(environment: DemoEnvironment) -> Iterator[str]:
    """Yield the addresses of the running components, and commands to try."""
    gateway_url = environment.urls[scenario.TRIMTAB]
    addresses = {
        "Dashboard": environment.dashboard_url,
        "Gateway": f"{gateway_url}/v1",
        "Envoy": f"{environment.urls[scenario.ENVOY]}/v1",
        "Prometheus": environment.prometheus.url,
        "Redis": environment.redis.url,
        "Kubeconfig": environment.cluster.kubeconfig,
    }
    yield "\nStill running, with load; Ctrl-C stops everything."
    for name, address in addresses.items():
        yield f"  {name + ':':<12}{address}"
    request = json.dumps({"model": MODEL, "stream": True, "messages": [{"role": "user", "content": "Hello"}]})
    yield "Send a request through the gateway:"
    yield f"  curl -N {gateway_url}{CHAT_PATH} -H 'Content-Type: application/json' -d '{request}'"
    server = environment.fleets.ready_servers(scenario.TRIMTAB)[scenario.FAILING_INDEX]
    yield "Make one of its servers fail (false makes it recover):"
    yield f"  curl {server.endpoint}/lab -d '{json.dumps({'failing': True})}'"
    yield "Show what the controller would do next, and why:"
    yield (
        f"  .venv/bin/trimtab plan --policies {environment.policies} --prometheus-url {environment.prometheus.url}"
        f" --redis-url {environment.redis.url} --kubernetes kubeconfig --kubeconfig {environment.cluster.kubeconfig}"
    )


def _check_writable(json_file: str | None) -> None:
    """Raise ConfigError before the demo starts if the summary file cannot be written."""
    if json_file is not None:
        try:
            with Path(json_file).open("a", encoding="utf-8"):
                pass
        except OSError as error:
            raise ConfigError(f"--json {json_file}: {error.strerror}") from error


@contextlib.contextmanager
def _signals_as_interrupts() -> Iterator[None]:
    """Turn SIGINT and SIGTERM into KeyboardInterrupt, and restore the signal handlers on exit."""

    def interrupt(number: int, _: FrameType | None) -> None:
        raise KeyboardInterrupt(number)

    # A shell starts background jobs with SIGINT ignored, but an explicit SIGINT should still stop the demo.
    before = {number: signal.signal(number, interrupt) for number in STOP_SIGNALS}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
