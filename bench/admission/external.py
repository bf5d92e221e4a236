"""Run another script's scenes and engine against this checkout's gateway, as a second opinion.

The script is written for release 0.4.0, whose gateway did not read the servers. It has a `main()` and a class `Run`
with `gateways`, and with `engines` by address. An engine's `scrape()` returns its running and waiting requests, its KV
cache usage, and the count and sum of its inter-token latencies. `Run` must stop its timeline at a given time.
"""

from __future__ import annotations

import argparse
import runpy
import sys
from importlib import import_module
from math import inf
from types import SimpleNamespace
from typing import Any

from bench.arguments import existing_file
from trimtab_gateway.admission import working_set
from trimtab_gateway.admission.hold_queue import HoldQueue
from trimtab_gateway.admission.waiter import Waiter
from trimtab_gateway.engines.reading import EngineReading, Reading


def restore_old_names() -> None:
    """Provide the internal names of release 0.4.0 that such a script uses. They do not affect the gateway."""
    sys.modules["trimtab_gateway.admission.gates"] = SimpleNamespace(working_set=working_set)
    Waiter.progress = None
    HoldQueue.on_tokens = lambda *_: None


def add_polling(run_class: type) -> type:
    """Return a subclass whose gateways read the engines on the product's schedule."""

    class PolledRun(run_class):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            self.gateways.poll_servers(self._read_server, until=inf)

        def _read_server(self, address: str) -> Reading:
            running, waiting, kv_usage, itl_count, itl_seconds = self.engines[address].scrape()
            return Reading([EngineReading(running, waiting, kv_usage, itl_count=itl_count, itl_seconds=itl_seconds)])

    return PolledRun


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser("python -m bench external-fleets", description=__doc__)
    parser.add_argument("--no-polling", action="store_true", help="run any script, on servers without metrics")
    parser.add_argument("script", type=existing_file, help="a Python file")
    parser.add_argument("flags", nargs=argparse.REMAINDER, help="passed on to it")
    options = parser.parse_args(argv)
    if options.script.suffix != ".py":
        parser.error(f"{options.script} is not a Python file")
    restore_old_names()
    sys.path.insert(0, str(options.script.parent))
    sys.argv = [str(options.script), *options.flags]
    if options.no_polling:
        runpy.run_path(str(options.script), run_name="__main__")
        return 0
    script = import_module(options.script.stem)
    if not (hasattr(script, "Run") and hasattr(script, "main")):
        parser.error(f"{options.script} must define Run and main, or be run with --no-polling")
    script.Run = add_polling(script.Run)
    return script.main() or 0
