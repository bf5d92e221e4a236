"""Applies the options for TLS, API keys, CORS and proxies on the port that clients connect to."""

import argparse
from pathlib import Path

from trimtab_common.errors import ConfigError
from trimtab_gateway.envoy_config.api_keys import ApiKeys
from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.envoy_config.listener_tls import ListenerTls
from trimtab_gateway.envoy_config.origins import AllowedOrigins
from trimtab_gateway.envoy_config.trusted_proxies import TrustedProxies
from trimtab_gateway.services.service import Shared


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared`, and return the features that are turned on. May raise `ConfigError`."""
    cert_flag = f"{arguments.listener_tls_prefix}-cert"
    key_flag = f"{arguments.listener_tls_prefix}-key"
    cert_file = _parse_path(cert_flag, arguments.listener_tls_cert)
    key_file = _parse_path(key_flag, arguments.listener_tls_key)
    if key_file and not cert_file:
        raise ConfigError(f"{key_flag} needs {cert_flag}, the certificate of that key")
    features: list[Feature] = []
    try:
        if cert_file:
            features.append(ListenerTls(cert_flag, cert_file, key_file or cert_file))
        if api_keys_file := _parse_path("--api-keys-file", arguments.api_keys_file):
            features.append(ApiKeys("--api-keys-file", api_keys_file, lambda: shared.guarded_routes, shared.profiles))
            shared.has_authenticated_tenants = True
        if arguments.allow_origin is not None:
            features.append(AllowedOrigins(arguments.allow_origin))
        if arguments.trusted_proxies is not None:
            features.append(TrustedProxies(arguments.trusted_proxies))
    except ValueError as error:
        raise ConfigError(str(error)) from error
    return features


def _parse_path(flag: str, value: str | None) -> Path | None:
    """Return an option's file, if given. An empty name, as from an unset shell variable, must not turn security off."""
    if value == "":
        raise ConfigError(f"{flag} is empty; name a file, or leave out the option")
    return None if value is None else Path(value).expanduser()
