"""gRPC's health check, for probes and gateways. The names are those of the Endpoint Picker Protocol."""

from __future__ import annotations

from trimtab import AsyncBalancer
from trimtab.balancer import State
from trimtab_gateway.envoy.protos import HealthCheckRequest, HealthCheckResponse, read
from trimtab_gateway.grpc.stream import NOT_FOUND, Call, Followers, Following, Refused

CHECK, WATCH = b"/grpc.health.v1.Health/Check", b"/grpc.health.v1.Health/Watch"
SERVING, NOT_SERVING, SERVICE_UNKNOWN = 1, 2, 3
ALIVE = ("", "liveness")
READY = ("readiness", "envoy.service.ext_proc.v3.ExternalProcessor")


def health(balancer: AsyncBalancer, name: str) -> int:
    """Who answers is alive. It is ready once it knows servers to choose from."""
    if name in ALIVE:
        return SERVING
    if name in READY:
        return NOT_SERVING if balancer.status().state is State.NONE else SERVING
    return SERVICE_UNKNOWN


class Check(Call):
    """Asked once."""

    def __init__(self, balancer: AsyncBalancer) -> None:
        super().__init__()
        self._balancer = balancer

    def received(self, message: bytes) -> None:
        """The name that is asked for."""
        name = read(HealthCheckRequest, message).service
        status = health(self._balancer, name)
        if status == SERVICE_UNKNOWN:
            raise Refused(NOT_FOUND, f"there is no {name!r}")
        self.send(HealthCheckResponse(status=status).SerializeToString())


class Watch(Following):
    """Told at once, and whenever it changes."""

    def __init__(self, followers: Followers, balancer: AsyncBalancer) -> None:
        super().__init__(followers)
        self._balancer = balancer
        self._name, self._told = "", 0

    def ask(self, message: bytes) -> None:
        """The name that is asked for."""
        self._name = read(HealthCheckRequest, message).service

    def all_received(self) -> None:
        """It goes on listening."""

    def look(self) -> None:
        """Say what has changed."""
        if (status := health(self._balancer, self._name)) != self._told:
            self._told = status
            self.send(HealthCheckResponse(status=status).SerializeToString())
