"""The calls that ask a server whether it is up. The watcher decides when to make them."""

from collections.abc import Awaitable, Callable
from contextlib import closing
from http import HTTPStatus
from typing import NamedTuple

from trimtab_gateway.pool.client import ClientError, Connection, NoAnswer, request
from trimtab_gateway.pool.upstream import Upstream
from trimtab_gateway.profiles.profile import PageTest

PATH = "/health"
"""The health route of vLLM, SGLang and TGI. Any other server passes by answering that it has no such route."""
UNAVAILABLE = f"GET {PATH} answers 503"
"""The error of a server that is loading its model."""
REFUSED = "Connection refused"
"""The error of a server that has stopped."""
TIMEOUT_SECONDS = 3.0
"""Time to connect and answer. A shorter one finds a frozen server sooner, but takes more busy servers for frozen."""


class ProbeResult(NamedTuple):
    """Why a probe has failed, or "" if it has passed, and whether the server accepted the connection."""

    error: str = ""
    is_connected: bool = True


type Probe = Callable[[Upstream, str | None], Awaitable[ProbeResult]]


async def probe(upstream: Upstream, path: str | None) -> ProbeResult:
    """Connect to a server, and GET a path unless it is None. Any reply but a 5xx passes, also one in gRPC."""
    with closing(Connection(upstream, TIMEOUT_SECONDS, max_bytes=0)) as connection:
        try:
            if path is None:
                await connection.open()
                return ProbeResult()
            status = (await connection.request("GET", path, headers={"Connection": "close"})).status
        except NoAnswer as error:
            return ProbeResult(str(error), connection.has_connected)
        except ClientError:
            return ProbeResult()
    # 501 only says that the server has no GET routes.
    is_server_error = status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED
    return ProbeResult(f"GET {path} answers {status}" if is_server_error else "")


async def ask_readiness(upstream: Upstream, page: PageTest) -> str:
    """Return why a server is not ready, or "" if it is, or if it does not show the gateway this page."""
    try:
        response = await request(upstream, "GET", page.path, timeout_seconds=TIMEOUT_SECONDS)
    except ClientError as error:
        return str(error)
    if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
        return ""
    if response.status >= HTTPStatus.BAD_REQUEST:
        return f"not ready: GET {page.path} answers {response.status}"
    return "" if page.pattern.search(response.body) else f"not ready, according to GET {page.path}"
