"""The JSON that describes a job. This module is pure."""

from __future__ import annotations

from typing import Any

from trimtab.queue import Status
from trimtab_gateway.envoy_config.job_routes import JOBS_PATH
from trimtab_gateway.jobs.formats import StoredResponse

PENDING_STATES = ("queued", "running")


def describe_job(job_id: str, status: Status) -> dict[str, Any]:
    """Describe a job, given a status that includes the head of its result. May raise `UnknownFormat`."""
    document: dict[str, Any] = {
        "id": job_id,
        "status": status.state,
        "position": status.position,
        "attempts": status.attempts,
        "created_at": status.enqueued_at,
        "started_at": status.started_at,
        "finished_at": status.finished_at,
        "status_code": None,
        "error": status.reason or None,
        "result_url": f"{JOBS_PATH}/{job_id}/result",
    }
    if status.state == "succeeded":  # to the queue, any response is a result
        response = StoredResponse.unpack(status.result or b"")
        document["status_code"] = response.status
        if not response.is_success:
            document.update(status="failed", error=f"the response has status {response.status}; see result_url")
    return document
