"""The JSON that describes a job. This module is pure."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from trimtab.queue import Status
from trimtab_common.jobs.records import UnknownFormat
from trimtab_common.jobs.summary import summarize
from trimtab_gateway.envoy_config.job_routes import JOBS_PATH
from trimtab_gateway.jobs.formats import StoredRequest, StoredResponse


def describe_job(job_id: str, status: Status, payload: bytes = b"") -> dict[str, Any]:
    """Describe a job, given a status with the head of its result, or else its payload. May raise `UnknownFormat`."""
    if status.state == "succeeded":
        StoredResponse.unpack(status.result or b"")  # a later format may mean something else
    document = {"id": job_id, **summarize(status)._asdict(), "result_url": f"{JOBS_PATH}/{job_id}/result"}
    with suppress(UnknownFormat):  # the job has neither, or its status is all that can be read
        stored = StoredResponse.unpack(status.result) if status.result else StoredRequest.unpack(payload)
        document |= describe_dropped(stored.dropped_headers)
    return document


def describe_dropped(names: Sequence[str]) -> dict[str, list[str]]:
    """Return the field that lists a job's or a batch's dropped headers, if there are any."""
    return {"dropped_headers": list(names)} if names else {}
