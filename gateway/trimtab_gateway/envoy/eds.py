"""Envoy's endpoint discovery service (EDS), which publishes the balancer's endpoints to the proxy."""

from __future__ import annotations

from trimtab import AsyncBalancer
from trimtab.balancer import State
from trimtab_gateway.admission.hold_queue import HoldQueue
from trimtab_gateway.envoy.protos import ClusterLoadAssignment, DiscoveryRequest, DiscoveryResponse, parse_message
from trimtab_gateway.grpc.stream import WatchRegistry, WatchStream
from trimtab_gateway.scheduling.address import envoy_address

PATH = b"/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints"

WAKING = "waking"
"""Name of the internal listener and cluster in envoy.yaml that retry requests during a cold start."""
UNREACHABLE_ADDRESS = "127.0.0.1:1"
"""An address that refuses connections, so that Envoy keeps retrying until a real server exists."""
SCALED_TO_ZERO_VERSION = f"servers: {WAKING}"


class EdsStream(WatchStream):
    """One EDS subscription. Envoy acknowledges each endpoint list by requesting the next one with its nonce."""

    def __init__(self, watches: WatchRegistry, balancer: AsyncBalancer, hold_queue: HoldQueue) -> None:
        super().__init__(watches)
        self._balancer = balancer
        self._hold_queue = hold_queue
        self._request: DiscoveryRequest | None = None

    def on_request(self, message: bytes) -> None:
        """Store Envoy's discovery request. Every cluster that it names gets this policy's endpoints."""
        self._request = parse_message(DiscoveryRequest, message)
        if not self._request.response_nonce and self._request.version_info == SCALED_TO_ZERO_VERSION:
            self._hold_queue.adopt_proxy_held_requests()  # a previous picker sent this version

    def push_updates(self) -> None:
        """Send the endpoint list if Envoy has a request pending and its own list is out of date."""
        request = self._request
        version = self._version()
        if request is None or version is None or version == request.response_nonce:
            return
        response = DiscoveryResponse(version_info=version, nonce=version, type_url=request.type_url)
        for cluster in request.resource_names:
            response.resources.add(type_url=request.type_url, value=_load_assignment(cluster, version.split()[1:]))
        self._request = None
        self.send(response.SerializeToString())

    def is_acknowledged(self) -> bool:
        """Return whether Envoy has acknowledged the current endpoint list."""
        return self._request is not None and self._request.response_nonce == self._version()

    def _version(self) -> str | None:
        """Return the endpoint list as text, which doubles as its EDS version, or None before any ranking is known."""
        status = self._balancer.status()
        if status.state is State.NONE:
            return None
        if status.asleep:
            return SCALED_TO_ZERO_VERSION
        return " ".join(["servers:", *sorted(filter(None, map(envoy_address, status.serving)))])


def _load_assignment(cluster: str, addresses: list[str]) -> bytes:
    """Serialize a ClusterLoadAssignment that lists these addresses for an Envoy cluster."""
    assignment = ClusterLoadAssignment(cluster_name=cluster)
    group = assignment.endpoints.add()
    for address in addresses:
        target = group.lb_endpoints.add().endpoint.address
        if address == WAKING != cluster:
            target.envoy_internal_address.server_listener_name = WAKING
            continue
        host, _, port = (UNREACHABLE_ADDRESS if address == WAKING else address).rpartition(":")
        target.socket_address.address = host.strip("[]")
        target.socket_address.port_value = int(port)
    return bytes(assignment.SerializeToString())
