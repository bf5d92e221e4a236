"""The arguments of `trimtab gateway`. cli.py imports this for every command, so it imports little."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from contextlib import contextmanager

from trimtab_common.settings import env_var_name
from trimtab_gateway.commands.gateway import (
    balancer_options,
    fleet_options,
    job_options,
    listener_options,
    prefill_options,
    profile_options,
    telemetry_options,
    timeout_options,
    upstream_options,
)

FEATURE_OPTIONS = (
    profile_options,
    upstream_options,
    prefill_options,
    fleet_options,
    timeout_options,
    job_options,
    balancer_options,
    telemetry_options,
    listener_options,
)
"""Each has `add_arguments` and `configure`. Prefill copies the finished cluster, jobs edit the routes before the
balancer moves them into files, and the key check goes before all."""


def add_gateway_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `trimtab gateway`."""
    parser.add_argument(
        "policy", metavar="POLICY", nargs="*", help="namespace/name; with several, requests are routed by model"
    )
    parser.add_argument(
        "-n",
        "--namespace",
        action="append",
        default=[],
        help="serve all policies of this namespace, and route by model; may be repeated",
    )
    parser.add_argument(
        "--policies",
        metavar="DIR",
        help="the policy files, with which the gateway needs no ranking [TRIMTAB_POLICIES]; default: none",
    )
    parser.add_argument(
        "--listen",
        metavar="HOST:PORT",
        default="127.0.0.1:9002",
        help="the picker's gRPC port; default: 127.0.0.1:9002",
    )
    parser.add_argument(
        "--fallback",
        metavar="URL",
        action="append",
        default=[],
        help="a server to use until any others are known; may be repeated",
    )
    parser.add_argument(
        "--wait-seconds",
        metavar="SECONDS",
        type=_parse_wait_seconds,
        default=600,
        help="while a service starts from zero replicas, hold a request at most this long; default: 600",
    )
    add_picker_arguments(parser)
    with _with_variables(parser):
        parser.add_argument(
            "--envoy-dir",
            metavar="DIR",
            help="write envoy.yaml and the files that Envoy watches into this private folder",
        )
        parser.add_argument(
            "--envoy-config", metavar="FILE", help="the envoy.yaml to start from; default: the shipped one"
        )
    parser.add_argument("--render-only", action="store_true", help="exit after writing --envoy-dir")
    parser.add_argument(
        "--tls", action="store_true", help="also accept TLS on --listen, with a self-signed certificate"
    )
    parser.add_argument(
        "--tls-cert", metavar="FILE", default="", help="also accept TLS on --listen, with this certificate (PEM)"
    )
    parser.add_argument(
        "--tls-key", metavar="FILE", default="", help="the private key, if it is not in the certificate file"
    )


def add_picker_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options that `trimtab gateway` and `trimtab serve` have in common."""
    parser.add_argument(
        "--wait-requests",
        metavar="NUMBER",
        type=int,
        default=1000,
        help="hold at most this many requests for each service; default: 1000",
    )
    parser.add_argument(
        "--metrics-listen",
        metavar="HOST:PORT",
        type=_parse_address,
        help="serve the picker's Prometheus metrics at this address; default: none",
    )
    parser.add_argument(
        "--server-header", action="store_true", help="name the server in each response's x-trimtab-server header"
    )
    parser.add_argument(
        "--prefix-key-file",
        metavar="FILE",
        default="",
        help="a secret for hashing prompts that never enters Redis; all gateways of a policy need the same one",
    )
    parser.add_argument(
        "--models-key-file",
        metavar="FILE",
        default="",
        help="the API keys that the servers need for GET /v1/models, one on each line",
    )
    with _with_variables(parser):
        for options in FEATURE_OPTIONS:
            options.add_arguments(parser)


@contextmanager
def _with_variables(parser: argparse.ArgumentParser) -> Iterator[None]:
    """Give each option that the block adds an environment variable, which `load_settings` reads."""
    actions = parser._actions  # noqa: SLF001 - argparse has no public list of options
    count_before = len(actions)
    yield
    variables = parser.get_default("variables") or {}
    for action in actions[count_before:]:
        name = env_var_name(action.option_strings[-1].removeprefix("--").replace("-", "_"))
        action.help = f"{action.help} [{name}]"
        variables[name] = action
    parser.set_defaults(variables=variables)


def _parse_wait_seconds(text: str) -> float:
    """Parse `--wait-seconds` as a number or a duration of at most 3500 s, which is just under Envoy's timeout."""
    from trimtab_common.policy.quantity import duration_seconds

    try:
        seconds = duration_seconds(f"{text}s" if text.replace(".", "", 1).isdecimal() else text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from error
    if not 0.0 <= seconds <= 3500.0:
        raise argparse.ArgumentTypeError(f"{text!r} is not between 0 and 3500 seconds")
    return seconds


def _parse_address(text: str) -> str:
    """Return a listening address if it has the form HOST:PORT; raise `ArgumentTypeError` otherwise."""
    host, _, port = text.strip().rpartition(":")
    if not (host and port.isdecimal() and int(port) <= 65535):
        raise argparse.ArgumentTypeError(f"{text!r} is not HOST:PORT, such as 0.0.0.0:9003")
    return text.strip()
