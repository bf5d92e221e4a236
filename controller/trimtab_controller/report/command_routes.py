"""Runs the routes that the command line asks, within limits, because anyone who reaches the port can call them."""

import asyncio
from collections.abc import Callable, Mapping
from http import HTTPStatus
from typing import Any
from urllib.parse import parse_qsl

from trimtab_common.dashboard.server import Request, Response, encode_json
from trimtab_common.errors import ConfigError, TrimtabError

type Handler = Callable[[Mapping[str, str]], dict[str, Any]]
"""Returns a route's document for the query's parameters. It may block."""

MAX_RUNNING = 2
"""The requests that run at once. More answer sooner, but take CPU time and Redis connections from the ticks."""
MAX_PENDING = 16
"""The requests that run or wait. A longer line would outlast the commands' timeout."""


class NotEvaluatedYet(TrimtabError):
    """The controller has not finished its first tick."""


class CommandRoutes:
    """The handlers by path. Only the HTTP server's event loop calls `answer`."""

    def __init__(self, handlers: Mapping[str, Handler]) -> None:
        self.handlers = handlers
        self._running = asyncio.Semaphore(MAX_RUNNING)
        self._pending = 0

    async def answer(self, request: Request) -> Response:
        """Run a request's handler in a thread, and return its document or its error as JSON."""
        if self._pending >= MAX_PENDING:
            return _error(HTTPStatus.TOO_MANY_REQUESTS, "the controller is busy with other commands; try again")
        self._pending += 1
        try:
            async with self._running:
                return await asyncio.to_thread(self._run, request)
        finally:
            self._pending -= 1

    def _run(self, request: Request) -> Response:
        """Call a handler, and map its errors to the statuses that the command line tells apart."""
        try:
            return encode_json(self.handlers[request.path](dict(parse_qsl(request.query))))
        except NotEvaluatedYet as error:
            return _error(HTTPStatus.TOO_EARLY, str(error))
        except ConfigError as error:
            return _error(HTTPStatus.BAD_REQUEST, str(error))
        except TrimtabError as error:
            return _error(HTTPStatus.SERVICE_UNAVAILABLE, str(error))


def _error(status: HTTPStatus, message: str) -> Response:
    """Return an error as JSON."""
    return encode_json({"error": message})._replace(status=status)
