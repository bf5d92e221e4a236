"""Limits what the dashboard shows of the tenants' requests and usage. This module is pure."""

from collections.abc import Iterable, Mapping
from typing import Any

from trimtab_gateway.dashboard.recent_requests import decode_header
from trimtab_gateway.request.headers import ADMIN_HEADER, TENANT_HEADER

MAX_TENANT_ROWS = 50
"""Bounds the size of each refresh of the dashboard."""
OTHER_TENANT = "another tenant"


def select_tenants(document: Mapping[str, Any], headers: Mapping[str, str]) -> Mapping[str, Any]:
    """Keep only the viewer's tenant. An administrator, or a viewer without an API key, sees the busiest tenants."""
    if "tenants" not in document:
        return document
    if TENANT_HEADER not in headers or ADMIN_HEADER in headers:
        return {**document, "tenants": document["tenants"][:MAX_TENANT_ROWS]}
    viewer = decode_header(headers[TENANT_HEADER])
    return {
        **document,
        "services": [_redact_service(service, viewer) for service in document["services"]],
        "unrouted_requests": _keep_own(document["unrouted_requests"], viewer),
        "tenants": _keep_own(document["tenants"], viewer),
    }


def _redact_service(service: Mapping[str, Any], viewer: str) -> Mapping[str, Any]:
    """Remove other tenants' requests, and their names from the queue."""
    queue = service["queue"]
    yielding = [
        row if row["tenant"] in (None, "", viewer) else row | {"tenant": OTHER_TENANT} for row in queue["yielding"]
    ]
    requests = {kind: _keep_own(rows, viewer) for kind, rows in service["requests"].items()}
    return {**service, "requests": requests, "queue": {**queue, "yielding": yielding}}


def _keep_own(rows: Iterable[Mapping[str, Any]], viewer: str) -> list[Mapping[str, Any]]:
    """Return the rows of one tenant."""
    return [row for row in rows if row["tenant"] == viewer]
