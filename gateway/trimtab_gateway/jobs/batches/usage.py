"""Adds up the tokens that the responses of a batch report. This module is pure."""

from typing import Any

MAX_TOKENS = 10**9
"""A larger count in one response is taken as no count, so that the sums stay exact in Redis's scripts."""


def count_tokens(body: Any) -> dict[str, int]:
    """Return what a successful response adds to the counters of its batch."""
    usage = _get(body, "usage")
    if usage is None:
        return {"metered": 1}
    input_details = _get(usage, "input_tokens_details", "prompt_tokens_details")
    output_details = _get(usage, "output_tokens_details", "completion_tokens_details")
    reported = {
        "input_tokens": _get(usage, "input_tokens", "prompt_tokens"),
        "output_tokens": _get(usage, "output_tokens", "completion_tokens"),
        "total_tokens": _get(usage, "total_tokens"),
        "cached_tokens": _get(input_details, "cached_tokens"),
        "reasoning_tokens": _get(output_details, "reasoning_tokens"),
    }
    counts = {name: count for name, count in reported.items() if type(count) is int and 0 <= count <= MAX_TOKENS}
    if counts:
        counts.setdefault("total_tokens", counts.get("input_tokens", 0) + counts.get("output_tokens", 0))
    return {"metered": 1, **counts}


def describe_usage(batch: dict[str, Any]) -> dict[str, Any] | None:
    """Return OpenAI's usage object, or None if no response had one, or release 0.6.0 collected some uncounted."""
    if "total_tokens" not in batch or batch["metered"] < batch["completed"]:
        return None
    return {
        "input_tokens": batch.get("input_tokens", 0),
        "input_tokens_details": {"cached_tokens": batch.get("cached_tokens", 0)},
        "output_tokens": batch.get("output_tokens", 0),
        "output_tokens_details": {"reasoning_tokens": batch.get("reasoning_tokens", 0)},
        "total_tokens": batch["total_tokens"],
    }


def _get(value: Any, *names: str) -> Any:
    """Return the first of these fields that a JSON value has."""
    if not isinstance(value, dict):
        return None
    return next((value[name] for name in names if value.get(name) is not None), None)
