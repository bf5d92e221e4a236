"""Turns on the calls to prefill servers."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trimtab_gateway.envoy_config.feature import Feature
    from trimtab_gateway.services.service import Shared


def add_arguments(_parser: argparse.ArgumentParser) -> None:
    """Add nothing: `serve` has its own options, and `gateway` reads `routing.prefill`."""


def configure(arguments: argparse.Namespace, _shared: Shared) -> list[Feature]:
    """Return the feature for `serve --prefill`, and for `gateway`, whose policies may change after Envoy's start."""
    from trimtab_gateway.envoy_config.prefill import RemotePrefill

    return [RemotePrefill()] if "prefill" not in arguments or arguments.prefill else []
