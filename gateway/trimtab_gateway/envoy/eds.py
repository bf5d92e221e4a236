"""Tells Envoy which servers there are: its endpoint discovery service (EDS), from what the balancer knows."""

from __future__ import annotations

from typing import Any

from trimtab import AsyncBalancer
from trimtab.balancer import State
from trimtab_gateway.admission import HoldQueue
from trimtab_gateway.envoy.ext_proc import envoy_address
from trimtab_gateway.envoy.protos import ClusterLoadAssignment, DiscoveryRequest, DiscoveryResponse, parse_message
from trimtab_gateway.grpc.stream import WatchRegistry, WatchStream

PATH = b"/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints"

WAKING, UNREACHABLE_ADDRESS = "waking", "127.0.0.1:1"
"""Envoy's own listener, and its cluster, for a service that sleeps; and a port where nobody is. See envoy.yaml."""
SCALED_TO_ZERO_VERSION = f"servers: {WAKING}"


class EdsStream(WatchStream):
    """The servers, and again whenever they change. Envoy asks for the next list as soon as it has one, naming the last."""

    def __init__(self, watches: WatchRegistry, balancer: AsyncBalancer, hold_queue: HoldQueue) -> None:
        super().__init__(watches)
        self._balancer = balancer
        self._hold_queue = hold_queue
        self._request: Any = None

    def on_request(self, message: bytes) -> None:
        """For the servers of some clusters; each is this policy's."""
        self._request = parse_message(DiscoveryRequest, message)
        if not self._request.response_nonce and self._request.version_info == SCALED_TO_ZERO_VERSION:
            self._hold_queue.adopt_proxy_held_requests()  # this Envoy knows it from another picker, and may have what waited there

    def push_updates(self) -> None:
        """Answer if Envoy waits for a list, and has another one."""
        request, version = self._request, self._version()
        if request is None or version in (None, request.response_nonce):
            return
        response = DiscoveryResponse(version_info=version, nonce=version, type_url=request.type_url)
        for cluster in request.resource_names:
            response.resources.add(type_url=request.type_url, value=_load_assignment(cluster, version.split()[1:]))
        self._request = None
        self.send(response.SerializeToString())

    def is_acknowledged(self) -> bool:
        """Envoy asks for the next list once it has this one."""
        return self._request is not None and self._request.response_nonce == self._version()

    def _version(self) -> str | None:
        """The list as text, which is its own version; None while none is known, for that is not the same as no server."""
        status = self._balancer.status()
        if status.state is State.NONE:
            return None
        if status.asleep:
            return SCALED_TO_ZERO_VERSION
        return " ".join(["servers:", *sorted(filter(None, map(envoy_address, status.serving)))])


def _load_assignment(cluster: str, addresses: list[str]) -> bytes:
    assignment = ClusterLoadAssignment(cluster_name=cluster)
    group = assignment.endpoints.add()
    for address in addresses:
        target = group.lb_endpoints.add().endpoint.address
        if address == WAKING != cluster:
            target.envoy_internal_address.server_listener_name = WAKING
            continue
        host, _, port = (UNREACHABLE_ADDRESS if address == WAKING else address).rpartition(":")
        target.socket_address.address, target.socket_address.port_value = host.strip("[]"), int(port)
    return bytes(assignment.SerializeToString())
