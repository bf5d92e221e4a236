"""The options that clients send, and the objects that they get back. This module is pure."""

import json
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

from trimtab.queue.protocol import MAX_DUE_SECONDS
from trimtab_common.jobs.records import Record
from trimtab_common.policy.quantity import duration_seconds
from trimtab_gateway.jobs.batches.usage import describe_usage
from trimtab_gateway.jobs.errors import invalid
from trimtab_gateway.jobs.formats import to_json
from trimtab_gateway.jobs.status import describe_dropped

MAX_FIELD_BYTES = 16_384
"""Holds OpenAI's 16 pairs of metadata. A batch is read several times a second, so it must stay small."""
MAX_EXPIRY_SECONDS = 30 * 86_400
"""Also how long an unfetched output stays, as in OpenAI's service. A longer `--jobs-keep` raises it."""
FILE_OPTIONS = ("file", "purpose", "expires_after", "expires_after[anchor]", "expires_after[seconds]")
_BATCH_OPTIONS = ("input_file_id", "endpoint", "completion_window", "metadata", "output_expires_after")
_ENDPOINT = re.compile(r"(/[\w.:~-]+)+/?", re.ASCII)
_BATCH_FIELDS = (
    *("id", "status", "endpoint", "model", "completion_window", "metadata", "errors"),
    *("input_file_id", "output_file_id", "error_file_id", "created_at", "expires_at", "in_progress_at"),
    *("finalizing_at", "completed_at", "failed_at", "expired_at", "cancelling_at", "cancelled_at"),
)


def describe_file(file: Record) -> dict[str, Any]:
    """Return OpenAI's file object, with its tenant."""
    fields = {name: file[name] for name in ("id", "bytes", "created_at", "expires_at", "filename", "purpose")}
    return {"object": "file", "status": "processed", **fields, "tenant": file["owner"] or None}


def describe_batch(batch: Record) -> dict[str, Any]:
    """Return OpenAI's batch object, with its tenant and its failed runs."""
    return {
        "object": "batch",
        **{name: batch.get(name) for name in _BATCH_FIELDS},
        "request_counts": {name: batch[name] for name in ("total", "completed", "failed")},
        "failed_attempts": batch.get("failed_attempts", 0),
        "last_error": batch.get("last_error"),
        "usage": describe_usage(batch),
        "tenant": batch["owner"] or None,
        **describe_dropped(batch.get("dropped_headers", ())),
    }


def check_known(names: Iterable[str], known: Collection[str]) -> None:
    """Raise `ApiError` for an option that would have no effect."""
    for name in names:
        if name not in known:
            raise invalid(f"Unknown parameter {name[:100]!r}; expected {', '.join(known)}.", "unknown_parameter")


def parse_file_options(form: dict[str, str], keep_seconds: float) -> int | None:
    """Return the seconds for which a form asks to keep its file, if it does. May raise `ApiError`."""
    if form.get("purpose", "batch").strip().lower() != "batch":
        raise invalid("purpose must be batch, because this gateway stores no other files.")
    expiry: Any = {name: form[key] for name in ("anchor", "seconds") if (key := f"expires_after[{name}]") in form}
    if text := form.get("expires_after", "").strip():
        if expiry:
            raise invalid("Give either expires_after or expires_after[seconds].")
        try:
            expiry = json.loads(text)
        except ValueError, RecursionError:
            expiry = text
    return _parse_expiry("expires_after", expiry, keep_seconds)


def parse_batch_options(given: Any, keep_seconds: float) -> Record:
    """Return the fields of a new batch. Raise `ApiError` if one is invalid."""
    try:
        fields = {name: given[name].strip() for name in ("input_file_id", "endpoint")}
    except (LookupError, TypeError, AttributeError) as error:
        raise invalid("Send a JSON object with input_file_id, endpoint and completion_window.") from error
    check_known((name for name, value in given.items() if value is not None), _BATCH_OPTIONS)
    fields["endpoint"] = f"/{fields['endpoint'].removeprefix('/')}"
    if len(fields["endpoint"]) > MAX_FIELD_BYTES or not _ENDPOINT.fullmatch(fields["endpoint"]):
        raise invalid("endpoint must be a path, such as /v1/chat/completions.")
    fields["metadata"] = given.get("metadata")
    if not isinstance(fields["metadata"], dict | None) or len(to_json(fields["metadata"])) > MAX_FIELD_BYTES:
        raise invalid(f"metadata must be an object of at most {MAX_FIELD_BYTES >> 10} KiB.")
    fields["completion_window"] = given.get("completion_window", "24h")
    fields["window_seconds"] = _parse_window(fields["completion_window"])
    fields["output_seconds"] = _parse_expiry("output_expires_after", given.get("output_expires_after"), keep_seconds)
    return fields


def _parse_window(given: Any) -> int:
    """Return a completion window in seconds. May raise `ApiError`."""
    with suppress(ValueError):
        if 1 <= (seconds := duration_seconds(given)) <= MAX_DUE_SECONDS:
            return int(seconds)
    raise invalid("completion_window must be a duration, such as 24h.")


def _parse_expiry(option: str, given: Any, keep_seconds: float) -> int | None:
    """Return the seconds of an expiration policy, or None if there is none. May raise `ApiError`."""
    if given in (None, {}):
        return None
    if not isinstance(given, dict):
        raise invalid(f'{option} must be an object such as {{"anchor": "created_at", "seconds": 604800}}.')
    check_known(given, ("anchor", "seconds"))
    if str(given.get("anchor", "created_at")).strip().lower() != "created_at":
        raise invalid(f"{option}.anchor must be created_at.")
    max_seconds = int(max(MAX_EXPIRY_SECONDS, keep_seconds))
    with suppress(ValueError):
        if 1 <= (seconds := float(str(given.get("seconds")))) <= max_seconds and seconds.is_integer():
            return int(seconds)
    raise invalid(f"{option}.seconds must be a whole number from 1 to {max_seconds}.")
