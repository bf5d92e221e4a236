"""The options for commands that concern all servers."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trimtab_gateway.envoy_config.feature import Feature
    from trimtab_gateway.services.service import Shared


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options to `serve` or `gateway`."""
    parser.add_argument(
        "--forward-fleet-commands",
        action="store_true",
        help="send weight updates, sleep, pause and the like to one of several servers, instead of refusing them",
    )


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared`, and return the features that are turned on. May raise `ConfigError`."""
    shared.forwards_fleet_commands = arguments.forward_fleet_commands
    return []
