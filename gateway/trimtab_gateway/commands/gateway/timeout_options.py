"""The option that limits how long a server may take."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from trimtab_common.errors import ConfigError

if TYPE_CHECKING:
    from trimtab_gateway.envoy_config.feature import Feature
    from trimtab_gateway.services.service import Shared


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the option to `serve` or `gateway`."""
    parser.add_argument(
        "--timeout",
        metavar="DURATION",
        default="",
        help="end an inference request or a job's attempt with 504 if its server has not begun to respond "
        "after this time, such as 90s; default: none",
    )


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared`. May raise `ConfigError`."""
    from trimtab_common.policy.quantity import duration_seconds

    if text := arguments.timeout.strip():
        try:
            seconds = duration_seconds(f"{text}s" if text.replace(".", "", 1).isdecimal() else text)
        except ValueError as error:
            raise ConfigError(f"--timeout: {error}") from error
        if seconds <= 0.0:
            raise ConfigError("--timeout must be above 0; leave it out for no timeout")
        shared.timeout_seconds = seconds
    return []
