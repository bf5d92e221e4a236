"""The call in which the bundled Envoy reports that a response with a timeout is not silent."""

from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.protos import FirstToken, parse_message
from trimtab_gateway.grpc.stream import GrpcStream

PATH = b"/trimtab.gateway.Responses/Activity"


class ActivityStream(GrpcStream):
    """One unary call. Its message has the form of a first token's report."""

    def __init__(self, picker: Picker) -> None:
        super().__init__()
        self._picker = picker

    def on_message(self, message: bytes) -> None:
        """Restart the timeout of a response that is still in flight."""
        report = parse_message(FirstToken, message)
        if on_activity := self._picker.awaiting_activity.get(report.request_id):
            on_activity()
        self.send(b"")
