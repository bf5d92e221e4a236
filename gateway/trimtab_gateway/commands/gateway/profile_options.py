"""The options that describe the servers."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trimtab_gateway.envoy_config.feature import Feature
    from trimtab_gateway.services.service import Shared


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options to `serve` or `gateway`."""
    parser.add_argument(
        "--profiles", metavar="PATH", help="a YAML file or a folder of profiles, which add or extend kinds of server"
    )
    parser.add_argument(
        "--no-id-affinity",
        action="store_true",
        help="balance a request even if it has an id that one server has issued, unless a profile names that id",
    )


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared`, and return the features that are turned on. May raise `ConfigError`."""
    shared.follows_ids = not arguments.no_id_affinity
    if arguments.profiles:
        from trimtab_gateway.profiles.files import load_profiles

        shared.model_client.profiles = load_profiles(Path(arguments.profiles).expanduser())
    return []
