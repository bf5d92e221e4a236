"""Applies the options for the access log and traces."""

import argparse
import logging
import os
from pathlib import Path

from trimtab_common.errors import ConfigError
from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.envoy_config.request_log import STDOUT, AccessLog, Metering
from trimtab_gateway.envoy_config.tracing import Tracing, is_tracing_on
from trimtab_gateway.services.service import Shared

log = logging.getLogger("gateway")


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared`, and return the features that are turned on. May raise `ConfigError`."""
    features: list[Feature] = []
    if arguments.access_log in (STDOUT, "stdout", "/dev/stdout"):
        features.append(AccessLog(STDOUT))
    elif arguments.access_log:
        path = Path(arguments.access_log).expanduser().absolute()
        if "urls" in arguments:  # only the Envoy of `serve` has this process's file system
            _check_writable(path)
        features.append(AccessLog(str(path)))
    if is_tracing_on(os.environ):
        try:
            features.append(Tracing(os.environ))
        except ValueError as error:  # the variables may be meant for other programs
            log.warning("no spans are exported, because an OTEL_ variable is invalid: %s", error)
    shared.describes_requests = bool(features or arguments.api_keys_file)
    return [Metering(), *features] if shared.describes_requests else []


def _check_writable(path: Path) -> None:
    """Create the access log if necessary, or raise `ConfigError`."""
    try:
        os.close(os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NONBLOCK, 0o640))
    except OSError as error:
        raise ConfigError(f"--access-log {path}: {error.strerror}; name a file that can be written") from error
