"""The layout of `--help`: an example, the common options, and then the others by topic."""

# ruff: noqa: SLF001 - argparse has no public way to list or regroup a parser's arguments

from __future__ import annotations

import argparse
from fnmatch import fnmatchcase

EXAMPLES = {
    "serve": "http://gpu1:8000 http://gpu2:8000 --slo latency=5s",
    "gateway": "--namespace models --envoy-dir /run/trimtab",
    "init": "--prometheus-url http://localhost:9090",
    "run": "--policies fleet --dry-run",
    "plan": "--policies fleet",
    "status": "--policies fleet --watch",
    "explain": "models/chat --at '10m ago'",
    "queue": "--queue http_jobs",
    "replay": "--policies fleet",
    "uninstall": "trimtab --dry-run",
    "validate": "fleet",
}
_TOPICS = {
    "routing and admission": "--no-admission --sticky --wait-* --timeout --balancer "
    "--no-id-affinity --prefix-* --forward-*",
    "monitoring": "--metrics-listen --access-log --server-header",
    "servers": "--server-* --host-header --models-key-file --profiles --fallback",
    "jobs": "--jobs-* --state-dir",
    "Envoy": "--envoy* --render-only",
}
_CLIENT_FLAGS = "--api-keys-file --allow-origin --trusted-proxies"
GROUPS = {
    "serve": {
        "common options": "--help --url-file --listen --slo --slots --policy --jobs --replace",
        "clients": f"{_CLIENT_FLAGS} --tls-*",
        **_TOPICS,
        "prefill and decode": "--prefill* --decode",
    },
    "gateway": {
        "common options": "--help --namespace --policies --listen --envoy-dir --jobs",
        "clients": f"{_CLIENT_FLAGS} --listener-tls-*",
        **_TOPICS,
        "TLS between the proxy and the picker": "--tls*",
    },
}
"""For the commands with many options, the patterns of each heading's flags. The first match wins."""


def arrange_help(name: str, parser: argparse.ArgumentParser) -> None:
    """Give a command's finished parser a short usage line, its example, and its groups."""
    if name in EXAMPLES:
        positionals = [format_values(action) for action in parser._get_positional_actions()]
        usage = " ".join(["%(prog)s", *positionals, "[OPTIONS]"])
        parser.usage = f"{usage}\nexample: %(prog)s {EXAMPLES[name]}"
    ungrouped = parser._optionals._group_actions
    for title, patterns in GROUPS.get(name, {}).items():
        group = parser.add_argument_group(title)
        parser._action_groups.remove(group)
        parser._action_groups.insert(parser._action_groups.index(parser._optionals), group)
        for action in list(ungrouped):
            if any(fnmatchcase(action.option_strings[-1], pattern) for pattern in patterns.split()):
                ungrouped.remove(action)
                group._group_actions.append(action)


def format_values(action: argparse.Action) -> str:
    """Format an argument's values as in a usage line."""
    template = {"?": "[{}]", "*": "[{}...]", "+": "{}..."}.get(str(action.nargs), "{}")
    return template.format(action.metavar or action.dest.upper())
