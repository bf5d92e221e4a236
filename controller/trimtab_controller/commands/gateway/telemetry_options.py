"""The options for the access log and traces."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trimtab_gateway.envoy_config.feature import Feature
    from trimtab_gateway.services.service import Shared


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options to `serve` or `gateway`."""


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared`, and return the features that are turned on. May raise `ConfigError`."""
    del arguments, shared
    return []
