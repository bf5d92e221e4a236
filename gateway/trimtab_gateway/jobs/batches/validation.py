"""Checks the lines of a batch, finds their queues, and applies the limits on unfinished batches."""

from collections import Counter
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any

from trimtab_common.jobs.records import Record, lines_by_queue
from trimtab_gateway.jobs.batches.contents import Contents, InputDeleted
from trimtab_gateway.jobs.batches.lines import BadLine, Line, parse_line
from trimtab_gateway.jobs.batches.store import BatchStore
from trimtab_gateway.jobs.errors import ApiError, full
from trimtab_gateway.jobs.formats import StoredRequest
from trimtab_gateway.jobs.gateway import Gateway
from trimtab_gateway.request.headers import TENANT_HEADER

MAX_REPORTED_ERRORS = 100
MAX_ACTIVE_BATCHES = 200
"""Of one tenant on one service. Each gateway checks every unfinished batch several times a second."""


def request_for(batch: Record, body: bytes) -> StoredRequest:
    """Return the request for a line's body."""
    headers = {**batch["headers"], "content-type": "application/json"}
    return StoredRequest(
        batch["endpoint"], headers, body, origin=batch.get("origin", ""), client=batch.get("client", {})
    )


@dataclass(slots=True)
class Survey:
    """What an input file holds."""

    errors: list[dict[str, Any]] = field(default_factory=list)
    number_by_custom_id: dict[str | int, int] = field(default_factory=dict)
    queue_by_model: dict[str, str] = field(default_factory=dict)
    lines_by_queue: Counter[str] = field(default_factory=Counter)


class Validator:
    """Reads input files, and changes nothing."""

    def __init__(self, store: BatchStore, contents: Contents, gateway: Gateway) -> None:
        self._store = store
        self._contents = contents
        self._gateway = gateway

    async def survey(self, batch: Record) -> Survey:
        """Check all lines of a batch. Raise `ApiError` if that is not possible now."""
        survey = Survey()
        try:
            async for lines in self._contents.read_lines(batch):
                for number, text in lines:
                    try:
                        await self._add_line(survey, batch, number, parse_line(text, batch["endpoint"]))
                    except BadLine as error:
                        survey.errors.append(error.describe(number))
                        if len(survey.errors) == MAX_REPORTED_ERRORS:
                            return survey
        except InputDeleted:
            return Survey([BadLine("file_not_found", "The input file was deleted.").describe(None)])
        if not survey.errors and not survey.lines_by_queue:
            return Survey([BadLine("empty_file", "The file has no lines.").describe(None)])
        return survey

    async def _add_line(self, survey: Survey, batch: Record, number: int, line: Line) -> None:
        """Count a line. Raise `BadLine` if an earlier one has its `custom_id`, or no queue takes its model."""
        if (first := survey.number_by_custom_id.setdefault(line.custom_id, number)) != number:
            raise BadLine("duplicate_custom_id", f"line {first} has the same custom_id.", "custom_id")
        if line.model not in survey.queue_by_model:
            try:
                survey.queue_by_model[line.model] = await self._gateway.find_queue(request_for(batch, line.body))
            except ApiError as error:
                if error.status >= HTTPStatus.TOO_MANY_REQUESTS:
                    raise
                raise BadLine(error.code, str(error), "body.model") from error
        survey.lines_by_queue[survey.queue_by_model[line.model]] += 1

    async def check_limits(self, batch: Record, lines: int, max_lines: int) -> None:
        """Raise `ApiError` if a new batch would give its tenant too many batches or lines on one of its services."""
        active = await self._store.read_active()
        if len(active) < MAX_ACTIVE_BATCHES and sum(active.values()) + lines <= max_lines:
            return  # without reading the file
        tenant = batch["headers"].get(TENANT_HEADER)
        others = [
            lines_by_queue(other) or (await self.survey(other)).lines_by_queue
            for other in await self._store.read_unfinished()
            if other["headers"].get(TENANT_HEADER) == tenant
        ]
        for policy, new_lines in (await self.survey(batch)).lines_by_queue.items():
            counts = [other[policy] for other in others if policy in other]
            if len(counts) >= MAX_ACTIVE_BATCHES:
                raise full(f"{MAX_ACTIVE_BATCHES} of your batches are in progress on {policy}, which is the limit.")
            if sum(counts) + new_lines > max_lines:
                raise full(f"Your batches in progress on {policy} may have {max_lines:,} lines (--jobs-max-backlog).")
