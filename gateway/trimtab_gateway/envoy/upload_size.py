"""The call with which the bundled Envoy reports the growing size of a request body that has no Content-Length."""

from __future__ import annotations

from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.protos import UploadSize, parse_message
from trimtab_gateway.grpc.stream import GrpcStream

PATH = b"/trimtab.gateway.Requests/UploadSize"


class UploadSizeStream(GrpcStream):
    """One unary call."""

    def __init__(self, picker: Picker) -> None:
        super().__init__()
        self._picker = picker

    def on_message(self, message: bytes) -> None:
        """Pass the size on to the request, unless that has already ended."""
        report = parse_message(UploadSize, message)
        if on_size := self._picker.uploads.get(report.upload_id):
            on_size(report.kibibytes << 10)
        self.send(b"")
