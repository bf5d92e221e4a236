"""Applies the options that describe the servers, and say how requests reach them."""

import argparse
from pathlib import Path

from trimtab.contract import Balancing
from trimtab_common.errors import ConfigError
from trimtab_gateway.envoy_config.combine import CombinableRequests
from trimtab_gateway.envoy_config.direct_routes import DirectRoutes
from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.envoy_config.prefill import RemotePrefill
from trimtab_gateway.services.service import Shared


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared` that need no feature. May raise `ConfigError`."""
    shared.follows_ids = not arguments.no_id_affinity
    shared.forwards_fleet_commands = arguments.forward_fleet_commands
    shared.timeout_seconds = parse_timeout(arguments.timeout)
    if arguments.profiles:
        from trimtab_gateway.profiles.files import load_profiles

        shared.model_client.profiles = load_profiles(Path(arguments.profiles).expanduser())
    return []


def configure_prefill(arguments: argparse.Namespace, _shared: Shared) -> list[Feature]:
    """Return the feature for `serve --prefill`, and for `gateway`, whose policies may change after Envoy's start."""
    return [RemotePrefill()] if "prefill" not in arguments or arguments.prefill else []


def configure_combining(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Return the feature for `serve --combine`, and wherever a policy may ask for it after Envoy's start."""
    is_serve = "combine" in arguments
    if is_serve and not (arguments.combine or arguments.policy):
        return []
    return [CombinableRequests(shared, is_always_on=is_serve and arguments.combine)]


def configure_balancer(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Apply `--balancer`, and return the feature, which a policy may need whatever the option says."""
    shared.balancer = Balancing(arguments.balancer)
    flag = "--balancer=envoy" if shared.balancer is Balancing.ENVOY else ""
    return [DirectRoutes(flag, shared, names_server=arguments.server_header)]


def parse_timeout(value: str) -> float | None:
    """Return the seconds of `--timeout`, or None if it is empty. May raise `ConfigError`."""
    if not (text := value.strip()):
        return None
    from trimtab_common.policy.quantity import duration_seconds

    try:
        seconds = duration_seconds(text, needs_unit=False)
    except ValueError as error:
        raise ConfigError(f"--timeout: {error}") from error
    if seconds <= 0.0:
        raise ConfigError("--timeout must be above 0; leave it out for no timeout")
    return seconds
