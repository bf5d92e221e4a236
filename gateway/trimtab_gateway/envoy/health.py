"""gRPC's health check, for probes and gateways. The names are those of the Endpoint Picker Protocol."""

from __future__ import annotations

from trimtab import AsyncBalancer
from trimtab.balancer import State
from trimtab_gateway.envoy.protos import HealthCheckRequest, HealthCheckResponse, parse_message
from trimtab_gateway.grpc.stream import NOT_FOUND, GrpcError, GrpcStream, WatchRegistry, WatchStream

CHECK, WATCH = b"/grpc.health.v1.Health/Check", b"/grpc.health.v1.Health/Watch"
SERVING, NOT_SERVING, SERVICE_UNKNOWN = 1, 2, 3
LIVENESS_SERVICES = ("", "liveness")
READINESS_SERVICES = ("readiness", "envoy.service.ext_proc.v3.ExternalProcessor")


def serving_status(balancer: AsyncBalancer, name: str) -> int:
    """Who answers is alive. It is ready once it knows servers to choose from."""
    if name in LIVENESS_SERVICES:
        return SERVING
    if name in READINESS_SERVICES:
        return NOT_SERVING if balancer.status().state is State.NONE else SERVING
    return SERVICE_UNKNOWN


class HealthCheckStream(GrpcStream):
    """Asked once."""

    def __init__(self, balancer: AsyncBalancer) -> None:
        super().__init__()
        self._balancer = balancer

    def on_message(self, message: bytes) -> None:
        """The name that is asked for."""
        name = parse_message(HealthCheckRequest, message).service
        status = serving_status(self._balancer, name)
        if status == SERVICE_UNKNOWN:
            raise GrpcError(NOT_FOUND, f"there is no {name!r}")
        self.send(HealthCheckResponse(status=status).SerializeToString())


class HealthWatchStream(WatchStream):
    """Told at once, and whenever it changes."""

    def __init__(self, watches: WatchRegistry, balancer: AsyncBalancer) -> None:
        super().__init__(watches)
        self._balancer = balancer
        self._name, self._last_status = "", 0

    def on_request(self, message: bytes) -> None:
        """The name that is asked for."""
        self._name = parse_message(HealthCheckRequest, message).service

    def on_half_close(self) -> None:
        """It goes on listening."""

    def push_updates(self) -> None:
        """Say what has changed."""
        if (status := serving_status(self._balancer, self._name)) != self._last_status:
            self._last_status = status
            self.send(HealthCheckResponse(status=status).SerializeToString())
