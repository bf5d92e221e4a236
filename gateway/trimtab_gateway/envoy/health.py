"""The gRPC health service, with the service names of the Endpoint Picker Protocol."""

from trimtab_gateway.envoy.protos import HealthCheckRequest, HealthCheckResponse, parse_message
from trimtab_gateway.grpc.stream import NOT_FOUND, GrpcError, GrpcStream, WatchStream
from trimtab_gateway.services.directory import Directory

CHECK = b"/grpc.health.v1.Health/Check"
WATCH = b"/grpc.health.v1.Health/Watch"
SERVING = 1
NOT_SERVING = 2
SERVICE_UNKNOWN = 3
LIVENESS_SERVICES = ("", "liveness")
READINESS_SERVICES = ("readiness", "envoy.service.ext_proc.v3.ExternalProcessor")


def serving_status(directory: Directory, name: str) -> int:
    """Return the gRPC health status of a service name. Liveness always passes; readiness needs known endpoints."""
    if name in LIVENESS_SERVICES:
        return SERVING
    if name in READINESS_SERVICES:
        return SERVING if directory.is_ready else NOT_SERVING
    return SERVICE_UNKNOWN


class HealthCheckStream(GrpcStream):
    """A unary Health/Check call."""

    def __init__(self, directory: Directory) -> None:
        super().__init__()
        self._directory = directory

    def on_message(self, message: bytes) -> None:
        """Reply with the health status of the requested service, or fail with NOT_FOUND if it is unknown."""
        name = parse_message(HealthCheckRequest, message).service
        status = serving_status(self._directory, name)
        if status == SERVICE_UNKNOWN:
            raise GrpcError(NOT_FOUND, f"unknown service {name!r}")
        self.send(HealthCheckResponse(status=status).SerializeToString())


class HealthWatchStream(WatchStream):
    """A Health/Watch call, which receives the status at once and after each change."""

    def __init__(self, directory: Directory) -> None:
        super().__init__(directory.shared.watches)
        self._directory = directory
        self._name = ""
        self._last_status = 0

    def on_request(self, message: bytes) -> None:
        """Store the name of the service to watch."""
        self._name = parse_message(HealthCheckRequest, message).service

    def on_half_close(self) -> None:
        """Keep the watch open after the client has finished sending."""

    def push_updates(self) -> None:
        """Send the health status if it has changed since it was last sent."""
        if (status := serving_status(self._directory, self._name)) != self._last_status:
            self._last_status = status
            self.send(HealthCheckResponse(status=status).SerializeToString())
