"""Lets Envoy accept IPv6. The shipped file cannot, because Envoy exits on `::` if the kernel has no IPv6."""

from __future__ import annotations

import socket

from trimtab_gateway.envoy_config.config import EnvoyConfig


def listen_on_both_families(config: EnvoyConfig) -> None:
    """Make each port that accepts any IPv4 address accept IPv6 too, if the kernel allows it."""
    if not socket.has_dualstack_ipv6():
        return
    listeners = config.root.get("static_resources", {}).get("listeners", [])
    for listener in (config.root.get("admin", {}), *listeners):
        address = listener.get("address", {}).get("socket_address", {})
        if address.get("address") == "0.0.0.0" and "additional_addresses" not in listener:  # noqa: S104 - a comparison
            address.update(address="::", ipv4_compat=True)
