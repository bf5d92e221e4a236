"""Builds what `trimtab gateway` and `trimtab serve` share from the options of `add_picker_arguments`.

`serve` imports this module, so it must not import the Kubernetes client.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from trimtab_controller.errors import ConfigError
from trimtab_controller.settings import Settings, read_secret
from trimtab_gateway.admission.hold_queue import WAIT_SECONDS
from trimtab_gateway.pool.model_client import ModelClient
from trimtab_gateway.services.service import Shared


def build_shared(
    arguments: argparse.Namespace,
    settings: Settings,
    *,
    routes_by_model: bool,
    wait_seconds: float = WAIT_SECONDS,
    fallback: Sequence[str] = (),
) -> Shared:
    """Return what all services of the picker have in common. Raise `ConfigError` if the API key file is invalid."""
    return Shared(
        routes_by_model=routes_by_model,
        wait_seconds=wait_seconds,
        wait_requests=arguments.wait_requests,
        model_client=ModelClient(_read_api_key(arguments.models_key_file)),
        redis_timeout_seconds=settings.redis_timeout_seconds,
        fallback=fallback,
    )


def read_prefix_key(arguments: argparse.Namespace) -> str:
    """Return the secret for hashing prompts, or "" if there is none. Raise `ConfigError` if its file is invalid."""
    return _read_key(arguments.prefix_key_file, "prefix_key_file")


def _read_key(path: str, setting: str) -> str:
    """Return the secret in a file, or "" if no file is given. Raise `ConfigError` if it is empty or unreadable."""
    key = read_secret(path, setting) if path else ""
    if path and not key:
        raise ConfigError(f"--{setting.replace('_', '-')} {path}: it is empty")
    return key


def _read_api_key(path: str) -> str:
    """Return the servers' API key. Raise `ConfigError` if it cannot be sent in a header."""
    key = _read_key(path, "models_key_file")
    if not (key.isascii() and key.isprintable()):
        raise ConfigError(f"--models-key-file {path}: expected one line of ASCII text")
    return key
