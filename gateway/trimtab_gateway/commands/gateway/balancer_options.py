"""The option that says who chooses the servers."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trimtab_gateway.envoy_config.feature import Feature
    from trimtab_gateway.services.service import Shared


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the option to `serve` or `gateway`."""
    parser.add_argument(
        "--balancer",
        choices=("auto", "picker", "envoy"),
        default="auto",
        help="who chooses the servers: envoy costs less, but has no cache-aware routing or admission control; "
        "default: auto, which is the picker, and Envoy while the picker is overloaded",
    )


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared`, and return the feature, which a policy may need whatever the option says."""
    from trimtab.contract import Balancing
    from trimtab_gateway.envoy_config.direct_routes import DirectRoutes

    shared.balancer = Balancing(arguments.balancer)
    flag = "--balancer=envoy" if shared.balancer is Balancing.ENVOY else ""
    return [DirectRoutes(flag, shared, names_server=arguments.server_header)]
