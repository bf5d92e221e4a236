"""The JSON that describes a job. This module is pure."""

from __future__ import annotations

from typing import Any

from trimtab.queue import Status
from trimtab_common.jobs.summary import summarize
from trimtab_gateway.envoy_config.job_routes import JOBS_PATH
from trimtab_gateway.jobs.formats import StoredResponse


def describe_job(job_id: str, status: Status) -> dict[str, Any]:
    """Describe a job, given a status that includes the head of its result. May raise `UnknownFormat`."""
    if status.state == "succeeded":
        StoredResponse.unpack(status.result or b"")  # a later format may mean something else
    return {"id": job_id, **summarize(status)._asdict(), "result_url": f"{JOBS_PATH}/{job_id}/result"}
