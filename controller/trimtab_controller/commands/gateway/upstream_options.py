"""The options for how the gateway connects to the servers."""

from __future__ import annotations

import argparse
import re
from typing import TYPE_CHECKING

from trimtab_controller.errors import ConfigError

if TYPE_CHECKING:
    from trimtab_gateway.envoy_config.feature import Feature
    from trimtab_gateway.services.service import Shared

_OPTIONS = ("server_urls", "server_ca_file", "server_keys_file", "server_name", "host_header")
_HOST_HEADERS = ("auto", "client", "server")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options to `serve` or `gateway`."""
    if not parser.prog.endswith("serve"):
        parser.add_argument(
            "--server-urls",
            action="store_true",
            help="use the HTTPS, host names and base paths of endpoints; the next four options imply this",
        )
    parser.add_argument("--server-ca-file", metavar="FILE", help="the CAs of HTTPS servers; default: the system's")
    parser.add_argument(
        "--server-keys-file", metavar="FILE", help="API keys to send to the servers; each line is `URL KEY` or `* KEY`"
    )
    parser.add_argument(
        "--server-name",
        metavar="NAME",
        help="the DNS name in the certificates of HTTPS servers that are given by IP address",
    )
    parser.add_argument(
        "--host-header",
        choices=_HOST_HEADERS,
        help="whose Host a server gets; default: auto, its own if it is given by name",
    )


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared`, and return the features that are turned on. May raise `ConfigError`."""
    from trimtab_controller.commands.gateway.server_credentials import CredentialFiles, ModelKeys
    from trimtab_gateway.envoy_config.upstream import ServerUrls
    from trimtab_gateway.pool.upstream import Upstreams
    from trimtab_gateway.standalone.urls import is_plain_address, split_urls

    options = vars(arguments)
    if arguments.host_header and arguments.host_header not in _HOST_HEADERS:  # from the environment
        raise ConfigError(f"--host-header {arguments.host_header!r}: expected auto, client or server")
    flag = next((f"--{name.replace('_', '-')}" for name in _OPTIONS if options.get(name)), "")
    lists_urls = options.get("url_file") or not all(
        map(is_plain_address, split_urls(" ".join(options.get("urls", ()))))
    )
    features: list[Feature] = []
    try:
        if arguments.models_key_file:
            features.append(ModelKeys(arguments.models_key_file, shared.model_client))
        # A gateway with its own keys does not pass the clients' on, so the servers need another.
        shared_key_file = arguments.models_key_file if options.get("api_keys_file") else None
        if flag or lists_urls or shared_key_file:
            files = CredentialFiles(arguments.server_ca_file, arguments.server_keys_file, shared_key_file)
            shared.upstreams = Upstreams(
                is_enabled=True,
                host_header=arguments.host_header or "auto",
                server_name=_parse_dns_name(arguments.server_name or ""),
                has_keys=bool(arguments.server_keys_file or shared_key_file),
                credentials=files.read(),
            )
            features.append(ServerUrls(flag, shared.upstreams.credentials, files.read))
    except ValueError as error:
        raise ConfigError(str(error)) from error
    return features


def _parse_dns_name(text: str) -> str:
    """Return a DNS name in lower case, or raise `ValueError`."""
    name = text.strip().lower()
    if name and not re.fullmatch(r"([a-z0-9_-]{1,63}\.)*[a-z][a-z0-9_-]{0,62}\.?", name):
        raise ValueError(f"--server-name {text!r} is not a DNS name, such as llm.default.svc")
    return name
