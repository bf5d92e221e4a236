"""Finds the event streams and WebSockets that are not work, or that leave no slot for it. This module is pure."""

from collections.abc import Mapping
from http import HTTPStatus
from typing import NamedTuple

from trimtab.integrations.streams import is_event_stream
from trimtab_gateway.request.headers import Request

IDLE_SECONDS = 5.0
"""How long a stream is watched before it may count as idle. Less mistakes a model's output, or a pause in it."""


def is_passive_stream(request: Request, status: int, headers: Mapping[str, str]) -> bool:
    """Return whether the response to a GET is a client's stream that neither runs the model nor awaits a task."""
    classification = request.classification
    if classification is None or classification.is_inference or classification.route.awaits_task:
        return False
    is_stream = status == HTTPStatus.SWITCHING_PROTOCOLS or is_event_stream(headers.get("content-type"))
    return is_stream and request.traffic.has_caller


class OpenStream(NamedTuple):
    """A stream's route, and the monotonic time of its response's headers."""

    route: str
    opened_at: float


class OpenStreams(dict[str, OpenStream]):
    """The streams of one service's unlisted GET routes that hold a stated slot, by request id."""

    def find_blocking_routes(self, slots: float, now: float) -> set[str]:
        """Return the routes of the long streams, if those hold all slots."""
        routes = [stream.route for stream in self.values() if now - stream.opened_at >= IDLE_SECONDS]
        return set(routes) if len(routes) >= slots else set()
