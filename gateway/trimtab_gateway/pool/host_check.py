"""Explains the empty 403 with which Ollama on loopback refuses a `Host` that is a DNS name."""

import logging
from http import HTTPStatus
from weakref import WeakSet

from trimtab_gateway.pool.server import Server, ServerPool

log = logging.getLogger("gateway")
_warned: WeakSet[ServerPool] = WeakSet()


def warn_of_refused_host(server: Server, status: int) -> None:
    """Log the remedy once for each service. It weakens the server's protection, so the user must choose it."""
    if status != HTTPStatus.FORBIDDEN or server.upstream.rewrites_host or server.pool in _warned:
        return
    if server.profile.name == "ollama":
        _warned.add(server.pool)
        log.warning(
            "Ollama at %s answered 403. If clients call the gateway by a DNS name, pass --host-header=server, "
            "which gives up Ollama's protection against DNS rebinding. If they are web pages, set OLLAMA_ORIGINS",
            server.endpoint,
        )
