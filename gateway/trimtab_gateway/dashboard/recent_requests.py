"""The recent slowest and failed requests, as a viewer may see them. This module is pure."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from typing import Any

from trimtab._clock import Clock
from trimtab_gateway.request.headers import ADMIN_HEADER, TENANT_HEADER
from trimtab_gateway.request.redaction import redact_model, redact_path
from trimtab_gateway.services.outcomes import Outcome, Outcomes


def describe_requests(outcomes: Outcomes, listed_models: Container[str], clock: Clock) -> dict[str, Any]:
    """Describe the slowest and the failed requests, without ids, queries or keys."""
    now = clock.monotonic()

    def describe(outcome: Outcome) -> dict[str, Any]:
        model = outcome.model if outcome.model in listed_models else redact_model(outcome.model)
        return {
            "ended_at": clock.time() - (now - outcome.ended_at),
            "method": outcome.method,
            "path": redact_path(outcome.path, outcome.route),
            "model": model.encode(errors="replace").decode() or None,  # JSON can spell a lone surrogate
            "tenant": _decode(outcome.tenant) or None,
            "job": outcome.is_job,
            "status": outcome.status,
            "reason": outcome.reason or None,
            "latency_seconds": outcome.seconds,
            "wait_seconds": outcome.wait_seconds,
            "waited_for": outcome.waited_for,
            "server": outcome.server,
            "chosen_by": outcome.chosen_by,
        }

    return {"slowest": list(map(describe, outcomes.slowest(now))), "failed": list(map(describe, outcomes.failed(now)))}


def keep_own_requests(document: Mapping[str, Any], headers: Mapping[str, str]) -> Mapping[str, Any]:
    """Remove the requests of all tenants but the viewer's, unless its API key is an administrator's."""
    if "unrouted_requests" not in document or TENANT_HEADER not in headers or ADMIN_HEADER in headers:
        return document
    viewer = _decode(headers[TENANT_HEADER])

    def own(rows: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        return [row for row in rows if row["tenant"] == viewer]

    services = [
        {**service, "requests": {kind: own(rows) for kind, rows in service["requests"].items()}}
        for service in document["services"]
    ]
    return {**document, "services": services, "unrouted_requests": own(document["unrouted_requests"])}


def _decode(header: str) -> str:
    """Return the text of a header in UTF-8, which was read as Latin-1."""
    return header.encode("latin-1", "backslashreplace").decode(errors="backslashreplace")
