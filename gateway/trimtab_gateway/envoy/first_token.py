"""The call with which the bundled Envoy reports a response's first token, so that no body passes through the picker."""

from __future__ import annotations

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
        """Free the request's permit, unless the request has already ended."""
        if report := self._picker.awaiting_first_token.pop(parse_message(FirstToken, message).request_id, None):
            report()
        self.send(b"")
