"""The recent slowest and failed requests, as a viewer may see them. This module is pure."""

from collections.abc import Container
from typing import Any

from trimtab._clock import Clock
from trimtab_gateway.request.redaction import redact_model, redact_path
from trimtab_gateway.services.outcomes import Outcome, Outcomes


def describe_requests(
    outcomes: Outcomes, listed_models: Container[str], clock: Clock, tenant: str | None = None
) -> dict[str, Any]:
    """Describe the slowest and the failed requests of one tenant or of all, without ids, queries or keys."""
    now = clock.monotonic()

    def describe(outcome: Outcome) -> dict[str, Any]:
        model = outcome.model if outcome.model in listed_models else redact_model(outcome.model)
        return {
            "ended_at": clock.time() - (now - outcome.ended_at),
            "method": outcome.method,
            "path": redact_path(outcome.path, outcome.route),
            "model": model.encode(errors="replace").decode() or None,  # JSON can spell a lone surrogate
            "tenant": _decode_header(outcome.tenant) or None,
            "job": outcome.is_job,
            "status": outcome.status,
            "reason": outcome.reason or None,
            "latency_seconds": outcome.seconds,
            "wait_seconds": outcome.wait_seconds,
            "waited_for": outcome.waited_for,
            "server": outcome.server,
            "chosen_by": outcome.chosen_by,
        }

    return {
        "slowest": list(map(describe, outcomes.slowest(now, tenant))),
        "failed": list(map(describe, outcomes.failed(now, tenant))),
    }


def _decode_header(header: str) -> str:
    """Return the text of a header in UTF-8, which was read as Latin-1."""
    return header.encode("latin-1", "backslashreplace").decode(errors="backslashreplace")
