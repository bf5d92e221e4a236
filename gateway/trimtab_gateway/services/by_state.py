"""Finds the service that has the state of a request which names neither a service nor a model."""

import asyncio

from trimtab_gateway.follow_ups.names import find_cookie, find_names
from trimtab_gateway.request.document import Excerpt
from trimtab_gateway.request.headers import Request
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.service import Service

MAX_ASKED_SERVICES = 64
"""Bounds the calls to Redis for a name that this gateway does not know."""


async def find_by_state(directory: Directory, request: Request, body: Excerpt) -> Service | None:
    """Return the only service that knows one of a request's names, or else the only one whose cookie it has."""
    services = (*directory, *directory.retired)
    keys_by_service = {service: keys for service in services if (keys := _keys_for(service, directory, request, body))}
    holders = [service for service, keys in keys_by_service.items() if service.bindings.remembers(keys)]
    shared = [service for service in keys_by_service if service.bindings.is_shared]
    if shared and not holders:
        asked = sorted(shared, key=lambda service: not service.has_state)[:MAX_ASKED_SERVICES]
        replies = await asyncio.gather(*(service.bindings.read(keys_by_service[service]) for service in asked))
        holders = [service for service, bindings in zip(asked, replies, strict=True) if bindings]
    if request.cookies and not holders:
        holders = [service for service in directory if find_cookie(request, service.policy)]
    return holders[0] if len(holders) == 1 else None


def _keys_for(service: Service, directory: Directory, request: Request, body: Excerpt) -> tuple[str, ...]:
    """Return the keys under which a service would know a request. A session alone selects only for its own routes."""
    routes = service.pool.routes
    route, values = routes.table.find(request.method, request.path)
    if route.is_listed and not (values or body.fields or "?" in request.target or routes.state.has_sessions):
        return ()
    has_random_ids = directory.shared.follows_ids and not route.is_listed
    names = find_names(request, values, body, routes.state, has_random_ids=has_random_ids)
    return names.all_keys if route.is_listed and (request.session or names.files) else names.ids
