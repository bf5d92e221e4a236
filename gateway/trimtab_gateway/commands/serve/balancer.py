"""Checks and describes `serve` when the balancing is left to Envoy."""

from __future__ import annotations

import argparse

from trimtab.contract import Balancing
from trimtab_common.errors import ConfigError
from trimtab_gateway.standalone.supervisor import ServiceSettings

PICKER_OPTIONS = ("slo", "slots", "timeout", "prefill", "decode", "prefix_key_file")
DESCRIPTION = "Envoy sends each request to a less busy server, and ejects failing ones; no admission or prefix routing"


def is_left_to_envoy(arguments: argparse.Namespace, settings: ServiceSettings) -> bool:
    """Return whether the policy, or else the option, asks for Envoy's own balancing."""
    return (settings.llm.balancer or arguments.balancer) == Balancing.ENVOY


def check_balancer(arguments: argparse.Namespace, settings: ServiceSettings) -> None:
    """Raise `ConfigError` if the balancing is left to Envoy, and an option or the policy needs the picker."""
    for name, own in settings.by_service.items():
        try:
            check_balancer(arguments, own)
        except ConfigError as error:
            raise ConfigError(f"{name}: {error}") from error
    if not is_left_to_envoy(arguments, settings):
        return
    cause = "the policy's routing.balancer: envoy" if settings.llm.balancer else "--balancer=envoy"
    for name in PICKER_OPTIONS:
        if getattr(arguments, name):
            raise ConfigError(f"--{name.replace('_', '-')} needs the picker; leave out either it or {cause}")
    if settings.llm.timeout_seconds:
        raise ConfigError(f"the policy's routing.timeout needs the picker; leave out either it or {cause}")
    if settings.has_stated_slo and not arguments.no_admission:
        raise ConfigError(
            f"--policy {arguments.policy}: its SLO, admission or concurrency limit needs the picker; "
            f"leave out {cause}, or add --no-admission"
        )
