"""Builds what `trimtab gateway` and `trimtab serve` share from their common options.

`serve` imports this module, so it must not import the Kubernetes client.
"""

import argparse
import logging
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml

from trimtab_common.errors import ConfigError
from trimtab_common.manifests import manifests_folder
from trimtab_common.settings import Settings, check_secret_path, flag_name, read_secret
from trimtab_gateway.admission.hold_queue import WAIT_SECONDS
from trimtab_gateway.commands.gateway import (
    job_options,
    listener_options,
    routing_options,
    telemetry_options,
    upstream_options,
)
from trimtab_gateway.envoy_config.feature import Features
from trimtab_gateway.services.service import Shared

FEATURE_OPTIONS = (
    routing_options.configure,
    upstream_options.configure,
    routing_options.configure_prefill,
    routing_options.configure_combining,
    job_options.configure,
    routing_options.configure_balancer,
    telemetry_options.configure,
    listener_options.configure,
)
"""Prefill copies the finished cluster, jobs edit the routes before the balancer moves them into files, and the key
check goes before all."""
_SWITCH_VALUES = {"true": True, "1": True, "false": False, "0": False, "": False}
_SECRET_FILES = ("api_keys_file", "server_keys_file", "models_key_file", "jobs_webhook_secret_file")

log = logging.getLogger("gateway")


def load_settings(arguments: argparse.Namespace) -> Settings:
    """Fill the options that have their defaults from the environment, and return the settings.

    Raises:
        ConfigError: a variable is unknown, or has an invalid value, or a secret stands in place of its file.
    """
    environ = dict(os.environ)
    for name, action in arguments.variables.items():
        text = environ.pop(name, None)
        if text is None or getattr(arguments, action.dest) != action.default:
            continue
        is_switch = action.nargs == 0
        text = text.lower() if is_switch else text
        choices = _SWITCH_VALUES if is_switch else action.choices
        if choices and text not in choices:
            raise ConfigError(f"{name} is {text!r}; expected one of {', '.join(filter(None, choices))}")
        setattr(arguments, action.dest, _SWITCH_VALUES[text] if is_switch else text)
    for name in _SECRET_FILES:
        check_secret_path(flag_name(name), getattr(arguments, name) or "")
    check_secret_path(f"{arguments.listener_tls_prefix}-key", arguments.listener_tls_key or "")
    return Settings.load(vars(arguments), environ)


def build_shared(
    arguments: argparse.Namespace,
    settings: Settings,
    *,
    routes_by_model: bool,
    has_public_model_list: bool = False,
    wait_seconds: float = WAIT_SECONDS,
    fallback: Sequence[str] = (),
) -> Shared:
    """Return what all services of the picker have in common."""
    if "TRIMTAB_LISTEN" in os.environ:
        log.warning("TRIMTAB_LISTEN applies only to the controller; use --listen")
    return Shared(
        routes_by_model=routes_by_model,
        has_public_model_list=has_public_model_list,
        wait_seconds=wait_seconds,
        wait_requests=arguments.wait_requests,
        redis_timeout_seconds=settings.redis_timeout_seconds,
        fallback=fallback,
    )


def build_features(arguments: argparse.Namespace, shared: Shared) -> Features:
    """Return the features that are turned on, and set their fields of `shared`. May raise `ConfigError`."""
    return Features([feature for configure in FEATURE_OPTIONS for feature in configure(arguments, shared)])


def read_envoy_config(path: str | None = None) -> Any:
    """Parse an `envoy.yaml`, by default the shipped one. Raise `ConfigError` if that fails."""
    file = Path(path) if path else manifests_folder() / "components" / "gateway" / "envoy.yaml"
    try:
        return yaml.load(file.read_bytes(), getattr(yaml, "CSafeLoader", yaml.SafeLoader))  # noqa: S506 - both are safe
    except (OSError, yaml.YAMLError) as error:
        reason = getattr(error, "strerror", None) or " ".join(str(error).split())
        raise ConfigError(f"cannot read {file}: {reason}") from error


def read_prefix_key(arguments: argparse.Namespace) -> str:
    """Return the secret for hashing prompts, or "" if there is none. Raise `ConfigError` if its file is invalid."""
    path = arguments.prefix_key_file
    key = read_secret(path, "prefix_key_file") if path else ""
    if path and not key:
        raise ConfigError(f"--prefix-key-file {path}: it is empty")
    return key
