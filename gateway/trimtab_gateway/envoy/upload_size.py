"""The call with which the bundled Envoy reports the growing size of a request body, and its end."""

from trimtab_gateway.envoy.picker import Picker
from trimtab_gateway.envoy.protos import UploadSize, parse_message
from trimtab_gateway.grpc.stream import GrpcStream

PATH = b"/trimtab.gateway.Requests/UploadSize"
MAX_UNCLAIMED_ENDS = 4096
"""Bounds the ends that are kept in case they have overtaken their request's headers. Most are of refused requests."""


class UploadSizeStream(GrpcStream):
    """One unary call."""

    def __init__(self, picker: Picker) -> None:
        super().__init__()
        self._picker = picker

    def on_message(self, message: bytes) -> None:
        """Pass the report on to its request, or remember an end for which there is none."""
        report = parse_message(UploadSize, message)
        if on_report := self._picker.uploads.get(report.upload_id):
            on_report(report)
        elif report.is_complete:
            unclaimed = self._picker.unclaimed_upload_ends
            unclaimed[report.upload_id] = None
            if len(unclaimed) > MAX_UNCLAIMED_ENDS:
                del unclaimed[next(iter(unclaimed))]
        self.send(b"")
