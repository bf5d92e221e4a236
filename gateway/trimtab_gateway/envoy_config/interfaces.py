"""Chooses the interfaces of the ports that `envoy.yaml` opens to any IPv4 address."""

import socket
from collections.abc import Iterator
from typing import Any

from trimtab_gateway.envoy_config.config import EnvoyConfig


def listen_on_loopback(config: EnvoyConfig) -> None:
    """Close those ports to other machines. The shipped file is written for a pod."""
    for address in _open_addresses(config):
        address["address"] = "127.0.0.1"


def listen_on_both_families(config: EnvoyConfig) -> None:
    """Make them accept IPv6 too. The shipped file cannot, because Envoy exits on `::` if the kernel has no IPv6."""
    if socket.has_dualstack_ipv6():
        for address in _open_addresses(config):
            address.update(address="::", ipv4_compat=True)


def _open_addresses(config: EnvoyConfig) -> Iterator[dict[str, Any]]:
    listeners = config.root.get("static_resources", {}).get("listeners", [])
    for listener in (config.root.get("admin", {}), *listeners):
        address = listener.get("address", {}).get("socket_address", {})
        if address.get("address") == "0.0.0.0" and "additional_addresses" not in listener:  # noqa: S104 - a comparison
            yield address
