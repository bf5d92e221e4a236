"""Requests that change a server, and so must not succeed on only a part of the fleet.

A cache reset first goes to one server through the proxy, where that server checks the client's credentials. The
gateway then repeats it on the others. Other commands cannot be repeated safely, because they may carry one server's
rank or tensors, and a failure halfway could not be undone. They are refused.
"""

import asyncio
import re
from collections.abc import Sequence
from http import HTTPStatus
from urllib.parse import unquote

from trimtab_gateway.pool import client
from trimtab_gateway.pool.model_client import KEY_REFUSALS, ModelClient
from trimtab_gateway.pool.server import Server
from trimtab_gateway.profiles.routes import Route
from trimtab_gateway.request.answer import Answer, Answered, error
from trimtab_gateway.request.headers import Request
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.lookup import Destination
from trimtab_gateway.services.service import Service

RESET_SECONDS = 30.0
"""How long a server may take to reset its cache."""
MAX_NAMED_FAILURES = 10
"""Bounds the length of the error message in a large fleet."""

_REPORTED_FAILURE = re.compile(rb'"success"\s*:\s*false')
"""vLLM answers this with status 200 while requests still hold blocks."""


def check_command(directory: Directory, destination: Destination, request: Request) -> FleetCommand | None:
    """Return a cache reset, which the caller must complete. Raise `Answered` for a command that cannot be forwarded.

    An LLM's command that names neither a service nor a model is meant for all LLM services.
    """
    pool = destination.service.pool
    route = pool.routes.classify(request).route
    if route.fleet == "one" or request.method == "HEAD":
        return None
    if destination.target or request.service_name or request.model or not pool.settings.llm:
        services = directory.by_model(request.model) or [destination.service]
    else:
        services = [each for each in directory if each.pool.settings.llm]
    prefill_policies = {each.prefill_policy for each in services}
    services = [*services, *(each for each in directory.all_services if each.policy in prefill_policies)]
    command = FleetCommand(request, route, services, directory.shared.model_client)
    if not directory.shared.forwards_fleet_commands and (refusal := command.refusal()):
        raise Answered(refusal)
    return command if command.is_reset else None


class FleetCommand:
    """One such request, for the servers of some services."""

    def __init__(self, request: Request, route: Route, services: Sequence[Service], model_client: ModelClient) -> None:
        self._model_client = model_client
        self._request = request
        self._route = unquote(request.path)
        self._servers = [server for service in services for server in service.pool.members.by_endpoint.values()]
        self.is_reset = route.fleet == "repeat"
        self._clears_prefix_cache = route.clears_prefix_cache

    def refusal(self) -> Answer | None:
        """Return the error for a command that would reach only one of several servers."""
        count = len(self._servers)
        if self.is_reset or count <= 1:
            return None
        message = (
            f"Trimtab did not forward {self._route}, because it would reach only one of {count} servers. "
            "Send it to each server directly, or start the gateway with --forward-fleet-commands."
        )
        return error(HTTPStatus.BAD_REQUEST, message, "fleet_command")

    async def complete_reset(self, served_by: str) -> Answer | None:
        """Repeat a reset that the server at this address has accepted. Return an error unless all others succeed."""
        servers = self._servers
        problems = await asyncio.gather(*(self._reset(server, served_by) for server in servers))
        failures = [f"{server.endpoint}: {text}" for server, text in zip(servers, problems, strict=True) if text]
        if not failures:
            return None
        named = "; ".join(failures[:MAX_NAMED_FAILURES])
        message = f"{self._route} failed on {len(failures)} of {len(servers)} servers, and is safe to repeat. {named}"
        return error(HTTPStatus.BAD_GATEWAY, message, "partial_reset")

    async def _reset(self, server: Server, served_by: str) -> str:
        """Reset one server's cache and its prefix index, and return what went wrong, if anything."""
        problem = "" if server.address == served_by else await self._send(server)
        if not problem and self._clears_prefix_cache:
            for engine in server.engines:
                server.pool.state.clear_index(engine.stats)
        return problem

    async def _send(self, server: Server) -> str:
        """Send the reset to one server, and return what went wrong, if anything."""
        if not server.address:
            return "its name has no address"
        key = self._model_client.key_of(server.upstream)
        headers = {"authorization": f"Bearer {key}"} if key else {}
        try:
            response = await client.request(
                server.upstream,
                self._request.method,
                self._request.target,
                headers=headers,
                timeout_seconds=RESET_SECONDS,
            )
        except client.ClientError as failure:
            return str(failure)
        if response.status in KEY_REFUSALS:
            return f"status {response.status}; give the gateway its key with --models-key-file"
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            return f"status {response.status}"
        return "requests still hold its blocks" if _REPORTED_FAILURE.search(response.body) else ""
