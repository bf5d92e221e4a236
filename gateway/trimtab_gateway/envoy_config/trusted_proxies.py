"""The proxies whose `X-Forwarded-For` names the client. Without any, the client is the connection's peer."""

import re
from ipaddress import ip_network
from typing import Any

from trimtab_gateway.envoy_config.config import EnvoyConfig, extension
from trimtab_gateway.envoy_config.feature import Feature

FORWARDED_FOR = "x-forwarded-for"
"""The header, and the name of the mutation in `envoy.yaml` that appends the peer to it."""
_ONLY_THE_CLIENT = {
    "header": {"key": FORWARDED_FOR, "value": "%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"},
    "append_action": "OVERWRITE_IF_EXISTS_OR_ADD",
}


class TrustedProxies(Feature):
    """Takes the last address that is not a trusted proxy's as the client's. Raises `ValueError` for an invalid list."""

    flag = "--trusted-proxies"

    def __init__(self, text: str) -> None:
        self._ranges = [_parse_range(entry) for entry in re.findall(r"""[^\s,;"'\[\]]+""", text)]
        if not self._ranges:
            raise ValueError(f"{self.flag} is empty; name an address, or leave out the option")

    def edit(self, config: EnvoyConfig) -> None:
        """Detect the client, and send the servers only its address, so that they need no list of proxies."""
        kind = "extensions.http.original_ip_detection.xff.v3.XffConfig"
        detection = extension("proxies", kind, xff_trusted_cidrs={"cidrs": self._ranges}, skip_xff_append=True)
        for manager in config.connection_managers:
            manager["original_ip_detection_extensions"] = [detection]
            manager["route_config"].setdefault("request_headers_to_add", []).append(_ONLY_THE_CLIENT)


def keep_forwarded_for(manager: Any) -> None:
    """Have a connection manager trust the header and leave it unchanged, as a peer on a Unix socket has no address."""
    manager.pop("original_ip_detection_extensions", None)
    mutations = manager.get("early_header_mutation_extensions", [])
    mutations[:] = [entry for entry in mutations if entry["name"] != FORWARDED_FOR]
    additions = manager["route_config"].get("request_headers_to_add", [])
    additions[:] = [entry for entry in additions if entry != _ONLY_THE_CLIENT]


def _parse_range(text: str) -> dict[str, Any]:
    """Return Envoy's form of an IP address or a CIDR range."""
    try:
        network = ip_network(text, strict=False)
    except ValueError:
        expected = "expected an IP address, or a range such as 10.0.0.0/8"
        raise ValueError(f"{TrustedProxies.flag} {text[:100]!r}: {expected}") from None
    return {"address_prefix": str(network.network_address), "prefix_len": network.prefixlen}
