"""Bounds the open files that clients can take from the jobs process, so that running jobs keep theirs."""

import asyncio

from aiohttp import web
from aiohttp.typedefs import Handler

from trimtab_common.open_files import is_out_of_files, open_file_limit
from trimtab_gateway.jobs.errors import unavailable

CONNECTION_SHARE = 1 / 3
"""The part of the limit for Envoy's connections. Their calls to Redis may take as many, and jobs need the rest."""
WAITING_SHARE = 1 / 4
"""The part for connections that wait for a job or are idle. The other connections stay free for short calls."""
LOOKUP_SHARE = 1 / 64
"""The part for concurrent searches for a job. It is small because each takes a Redis connection for every queue."""


def files_for(share: float) -> int:
    """Return a share of the limit on open files."""
    return max(1, int(open_file_limit() * share))


class ConnectionLimit:
    """Closes the connections beyond the limit. Envoy answers their requests with 503."""

    def __init__(self) -> None:
        self._is_crowded = False

    def accept(self, server: web.Server) -> asyncio.BaseProtocol:
        """Create the protocol for a new connection."""
        count = len(server.connections)
        self._is_crowded = count >= files_for(WAITING_SHARE)
        return server() if count < files_for(CONNECTION_SHARE) else _Refusal()

    @web.middleware
    async def guard(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Answer 503 if a call runs out of files, and turn off keep-alive near the limit."""
        try:
            response = await handler(request)
        except OSError as error:
            if not is_out_of_files(error):
                raise
            response = unavailable("The gateway is at its limit on open files. Try again.").to_response()
        if self._is_crowded and not response.prepared:
            response.force_close()  # or one Envoy worker's idle connections could lock out the others
        return response


class _Refusal(asyncio.Protocol):
    """The protocol of a connection for which there is no room."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Close the connection."""
        transport.close()
