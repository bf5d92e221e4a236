"""The options for TLS, API keys, CORS and proxies on the port that clients connect to."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

from trimtab_common.errors import ConfigError

if TYPE_CHECKING:
    from trimtab_gateway.envoy_config.feature import Feature
    from trimtab_gateway.services.service import Shared


class _AppendToList(argparse.Action):
    """Joins the values of a repeated option with commas, which is also how its variable lists them."""

    def __call__(self, _parser: object, namespace: argparse.Namespace, values: object, _option: object = None) -> None:
        """Add one value."""
        setattr(namespace, self.dest, f"{getattr(namespace, self.dest) or ''},{values}")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options to `serve` or `gateway`."""
    # In `gateway`, --tls-cert is for the picker's gRPC port.
    prefix = "--tls" if parser.prog.endswith("serve") else "--listener-tls"
    parser.set_defaults(listener_tls_prefix=prefix)
    parser.add_argument(
        "--api-keys-file",
        metavar="FILE",
        help="require a key from this file of `version: 2` and TENANT KEY [GRANTS] lines; reread when it changes",
    )
    parser.add_argument(
        "--allow-origin",
        metavar="ORIGINS",
        action=_AppendToList,
        help="let only these web pages call the gateway, such as https://app.example, or * for all; "
        "default: each server decides",
    )
    parser.add_argument(
        "--trusted-proxies",
        metavar="RANGES",
        action=_AppendToList,
        help="take the client's address from the X-Forwarded-For of these proxies, such as 10.0.0.0/8; default: none",
    )
    parser.add_argument(
        f"{prefix}-cert",
        dest="listener_tls_cert",
        metavar="FILE",
        help="serve clients over HTTPS with this certificate (PEM); reread when it changes",
    )
    parser.add_argument(
        f"{prefix}-key",
        dest="listener_tls_key",
        metavar="FILE",
        help="its private key, if that is not in the same file",
    )


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared`, and return the features that are turned on. May raise `ConfigError`."""
    from trimtab_gateway.envoy_config.api_keys import ApiKeys
    from trimtab_gateway.envoy_config.listener_tls import ListenerTls
    from trimtab_gateway.envoy_config.origins import AllowedOrigins
    from trimtab_gateway.envoy_config.trusted_proxies import TrustedProxies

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
