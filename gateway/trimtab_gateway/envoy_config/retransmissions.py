"""Makes Envoy give up a peer that acknowledges nothing. The shipped file cannot, as Envoy exits on older kernels.

TCP's keepalive pauses while data is unacknowledged, and Linux then retransmits for 15 minutes. A cap on the pause
between retransmissions shortens that. `TCP_USER_TIMEOUT` would too, but it also cuts a live peer that only pauses.
"""

import socket
import sys

from trimtab_gateway.envoy_config.config import EnvoyConfig
from trimtab_gateway.envoy_config.upstream import CLUSTERS

TCP_RTO_MAX_MS = 44
"""The number of the socket option, which came with Linux 6.15."""
MAX_PAUSE_MILLISECONDS = 4000
"""With Linux's 15 retransmissions, a peer is given up after about 50 s. Less loses work in a short break."""


def limit_retransmissions(config: EnvoyConfig) -> None:
    """Cap the pause between retransmissions to clients and to servers, if the kernel allows it."""
    if not can_limit_retransmissions():
        return
    option = {"level": int(socket.IPPROTO_TCP), "name": TCP_RTO_MAX_MS, "int_value": MAX_PAUSE_MILLISECONDS}
    resources = config.root.get("static_resources", {})
    listeners = [listener for listener in resources.get("listeners", []) if listener.get("name") == "gateway"]
    clusters = [cluster for cluster in resources.get("clusters", []) if cluster.get("name") in CLUSTERS]
    for section in (*listeners, *(cluster.setdefault("upstream_bind_config", {}) for cluster in clusters)):
        options = section.setdefault("socket_options", [])
        if all(each.get("name") != TCP_RTO_MAX_MS for each in options):
            options.append(option)


def can_limit_retransmissions() -> bool:
    """Return whether this kernel has the socket option."""
    if sys.platform != "linux":
        return False
    with socket.socket() as probe:
        try:
            probe.setsockopt(socket.IPPROTO_TCP, TCP_RTO_MAX_MS, MAX_PAUSE_MILLISECONDS)
        except OSError:
            return False
    return True
