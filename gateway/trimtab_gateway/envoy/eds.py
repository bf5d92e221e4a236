"""Tells Envoy which servers there are: its endpoint discovery service (EDS), from what the balancer knows."""

from __future__ import annotations

from typing import Any

from trimtab import AsyncBalancer
from trimtab.balancer import State
from trimtab_gateway.admission import Waiting
from trimtab_gateway.envoy.ext_proc import address
from trimtab_gateway.envoy.protos import ClusterLoadAssignment, DiscoveryRequest, DiscoveryResponse, read
from trimtab_gateway.grpc.stream import Followers, Following

PATH = b"/envoy.service.endpoint.v3.EndpointDiscoveryService/StreamEndpoints"

WAKING, CLOSED = "waking", "127.0.0.1:1"
"""Envoy's own listener, and its cluster, for a service that sleeps; and a port where nobody is. See envoy.yaml."""
ASLEEP = f"servers: {WAKING}"


class Endpoints(Following):
    """The servers, and again whenever they change. Envoy asks for the next list as soon as it has one, naming the last."""

    def __init__(self, followers: Followers, balancer: AsyncBalancer, waiting: Waiting) -> None:
        super().__init__(followers)
        self._balancer = balancer
        self._waiting = waiting
        self._request: Any = None

    def ask(self, message: bytes) -> None:
        """For the servers of some clusters; each is this policy's."""
        self._request = read(DiscoveryRequest, message)
        if not self._request.response_nonce and self._request.version_info == ASLEEP:
            self._waiting.inherit()  # this Envoy knows it from another picker, and may have what waited there

    def look(self) -> None:
        """Answer if Envoy waits for a list, and has another one."""
        request, version = self._request, self._version()
        if request is None or version in (None, request.response_nonce):
            return
        answer = DiscoveryResponse(version_info=version, nonce=version, type_url=request.type_url)
        for cluster in request.resource_names:
            answer.resources.add(type_url=request.type_url, value=_assignment(cluster, version.split()[1:]))
        self._request = None
        self.send(answer.SerializeToString())

    def knows(self) -> bool:
        """Envoy asks for the next list once it has this one."""
        return self._request is not None and self._request.response_nonce == self._version()

    def _version(self) -> str | None:
        """The list as text, which is its own version; None while none is known, for that is not the same as no server."""
        status = self._balancer.status()
        if status.state is State.NONE:
            return None
        if status.asleep:
            return ASLEEP
        return " ".join(["servers:", *sorted(filter(None, map(address, status.serving)))])


def _assignment(cluster: str, addresses: list[str]) -> bytes:
    assignment = ClusterLoadAssignment(cluster_name=cluster)
    group = assignment.endpoints.add()
    for each in addresses:
        known = group.lb_endpoints.add().endpoint.address
        if each == WAKING != cluster:
            known.envoy_internal_address.server_listener_name = WAKING
            continue
        host, _, port = (CLOSED if each == WAKING else each).rpartition(":")
        known.socket_address.address, known.socket_address.port_value = host.strip("[]"), int(port)
    return bytes(assignment.SerializeToString())
