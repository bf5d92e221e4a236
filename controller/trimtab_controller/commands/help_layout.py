"""The layout of `--help`: an example, the common options, and then the others by topic."""

# ruff: noqa: SLF001 - argparse has no public way to list or regroup a parser's arguments

import argparse

EXAMPLES = {
    "serve": "http://gpu1:8000 http://gpu2:8000 --slo latency=5s",
    "compare": "http://gpu1:8000 http://gpu2:8000",
    "gateway": "--namespace models --envoy-dir /run/trimtab",
    "init": "--enforce chat --slo ttft=1s --replicas 2-6 --image IMAGE",
    "run": "--policies fleet --dry-run",
    "plan": "--policies fleet",
    "status": "--watch",
    "explain": "models/chat --at '10m ago'",
    "queue": "--queue http_jobs",
    "replay": "--policies fleet",
    "uninstall": "trimtab --dry-run",
    "validate": "fleet",
}
COMMON_HEADING = "common options"


def arrange_help(name: str, parser: argparse.ArgumentParser) -> None:
    """Give a command's finished parser a short usage line and its example."""
    if name in EXAMPLES:
        positionals = [format_values(action) for action in parser._get_positional_actions()]
        usage = " ".join(["%(prog)s", *positionals, "[OPTIONS]"])
        parser.usage = f"{usage}\nexample: %(prog)s {EXAMPLES[name]}"
    for group in parser._action_groups:
        if group.title == COMMON_HEADING:  # so that --help needs no heading of its own
            group._group_actions.insert(0, parser._optionals._group_actions.pop(0))


def format_values(action: argparse.Action) -> str:
    """Format an argument's values as in a usage line."""
    template = {"?": "[{}]", "*": "[{}...]", "+": "{}..."}.get(str(action.nargs), "{}")
    return template.format(action.metavar or action.dest.upper())
