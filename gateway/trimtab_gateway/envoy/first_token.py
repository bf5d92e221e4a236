"""The call in which the bundled Envoy reports a response's first token or id, so that no body passes the picker."""

from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.protos import FirstToken, parse_message
from trimtab_gateway.grpc.stream import GrpcStream

PATH = b"/trimtab.gateway.Responses/FirstToken"


class FirstTokenStream(GrpcStream):
    """One unary call."""

    def __init__(self, picker: Picker) -> None:
        super().__init__()
        self._picker = picker

    def on_message(self, message: bytes) -> None:
        """Record where a response is stored, or the first token of a request that is still in flight."""
        report = parse_message(FirstToken, message)
        if report.response_id:
            self._record_response(report)
        elif on_first_token := self._picker.awaiting_first_token.pop(report.request_id, None):
            on_first_token()
        self.send(b"")

    def _record_response(self, report: FirstToken) -> None:
        """Remember a response's server, so that it can be cancelled or retrieved while it runs."""
        directory = self._picker.directory
        self._picker.awaiting_response_id.discard(report.request_id)
        if assignment := directory.shared.assignments.get(report.request_id):
            assignment.on_response_id(report.response_id)
            return
        for service in directory:
            service.scheduler.record_late_response_id(report.server, report.response_id)
