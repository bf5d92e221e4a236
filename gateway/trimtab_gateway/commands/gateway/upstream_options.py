"""Applies the options for how the gateway connects to the servers."""

import argparse
import re

from trimtab_common.errors import ConfigError
from trimtab_gateway.commands.gateway.server_credentials import (
    ModelKeys,
    ServerCas,
    ServerKeys,
    SharedKey,
    read_system_cas,
)
from trimtab_gateway.envoy_config.feature import Feature
from trimtab_gateway.envoy_config.upstream import ServerUrls
from trimtab_gateway.pool.upstream import Upstreams
from trimtab_gateway.services.service import Shared
from trimtab_gateway.standalone.urls import is_plain_address, split_urls

_OPTIONS = ("server_urls", "server_ca_file", "server_keys_file", "server_name", "host_header")
_HOST_HEADERS = ("auto", "client", "server")


def configure(arguments: argparse.Namespace, shared: Shared) -> list[Feature]:
    """Set the fields of `shared`, and return the features that are turned on. May raise `ConfigError`."""
    try:
        features = configure_upstreams(arguments, shared.upstreams)
        if arguments.models_key_file:
            features.append(ModelKeys(arguments.models_key_file, shared.model_client))
    except ValueError as error:
        raise ConfigError(str(error)) from error
    return features


def configure_upstreams(arguments: argparse.Namespace, upstreams: Upstreams) -> list[Feature]:
    """Turn on server URLs if an option or a server needs them, or a file may list one. May raise `ValueError`."""
    options = vars(arguments)
    credentials = upstreams.credentials
    files: list[Feature] = []
    if arguments.server_keys_file:
        files.append(ServerKeys(arguments.server_keys_file, credentials))
    elif arguments.api_keys_file and arguments.models_key_file:  # the clients' keys no longer reach the servers
        files.append(SharedKey(arguments.models_key_file, credentials))
    flag = next((f"--{name.replace('_', '-')}" for name in _OPTIONS if options.get(name)), "")
    urls = split_urls(" ".join(options.get("urls", ())))
    if not (flag or files or options.get("url_file")) and all(map(is_plain_address, urls)):
        return []
    upstreams.is_enabled = True
    upstreams.has_keys = bool(files)
    upstreams.server_name = _parse_dns_name(arguments.server_name or "")
    upstreams.host_header = arguments.host_header or "auto"
    if upstreams.host_header not in _HOST_HEADERS:  # argparse does not check the environment
        raise ValueError(f"--host-header {arguments.host_header!r}: expected auto, client or server")
    if arguments.server_ca_file:
        files.append(ServerCas(arguments.server_ca_file, credentials))
    else:
        credentials.trusted_cas = read_system_cas()
    return [ServerUrls(flag, credentials), *files]


def _parse_dns_name(text: str) -> str:
    """Return a DNS name in lower case, or raise `ValueError`."""
    name = text.strip().lower()
    if name and not re.fullmatch(r"([a-z0-9_-]{1,63}\.)*[a-z][a-z0-9_-]{0,62}\.?", name):
        raise ValueError(f"--server-name {text!r} is not a DNS name, such as llm.default.svc")
    return name
