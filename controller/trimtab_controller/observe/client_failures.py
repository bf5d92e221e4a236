"""The failures that gateways and clients report in their heartbeat rows, as an error ratio for each endpoint.

They see what a server's own metrics miss: error events in streams, cut streams, and 4xx responses from one server
alone.
"""

import json
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from statistics import median_low
from typing import Any

SAMPLED_CLIENTS = 32
"""Rows read for each policy and tick. More would make the ratio only slightly steadier."""
ROW_MAX_BYTES = 256 << 10
"""Larger heartbeat rows are ignored, which bounds the parsing time."""
MIN_FAILURES = 2.5
"""Decayed failure count needed to report an endpoint. Three recent failures reach it; fewer could be chance."""
MIN_ERROR_RATIO = 0.25
"""A client's counts cover about ten requests, so a lower ratio can be chance."""
MAX_WORKING_RATIO = 0.5
"""An endpoint up to this error ratio works, so its errors show how many inputs are bad."""
PEER_FACTOR = 2.0
"""An endpoint must fail this many times as often as the median working one. Less blames it for bad inputs."""
MAX_REQUESTS_PER_CLIENT = 10.0
"""Cap on one client's counts, so that a single client cannot outweigh the others."""


def error_ratios(fields: Sequence[Any]) -> dict[str, float]:
    """Return the error ratio of each endpoint that clearly fails.

    Args:
        fields: the reply of HRANDFIELD WITHVALUES. Clients write there, so anything malformed is skipped.
    """
    failed: dict[str, float] = defaultdict(float)
    finished: dict[str, float] = defaultdict(float)
    texts = [text for _, text in heartbeat_rows(fields)]
    if not any('"e":' in text for text in texts):
        return {}
    for row in _parse_rows(texts):
        reports = dict(_endpoint_pairs(row.get("e")))
        for endpoint, (bad, total) in reports.items():
            failed[endpoint] += min(bad, total, MAX_REQUESTS_PER_CLIENT)
            finished[endpoint] += min(total, MAX_REQUESTS_PER_CLIENT)
        # Other clients' successes keep one client's broken network path from ejecting a healthy server.
        for endpoint, (served, _) in _endpoint_pairs(row.get("w")):
            if endpoint not in reports:
                finished[endpoint] += min(served, MAX_REQUESTS_PER_CLIENT)
    ratios = {endpoint: failed[endpoint] / count for endpoint, count in finished.items() if count}
    suspects = (endpoint for endpoint in ratios if failed[endpoint] >= MIN_FAILURES)
    return {endpoint: ratios[endpoint] for endpoint in suspects if _is_outlier(endpoint, ratios)}


def _is_outlier(endpoint: str, ratios: dict[str, float]) -> bool:
    """Return whether an endpoint fails more often than chance and bad inputs explain."""
    working = [ratio for other, ratio in ratios.items() if other != endpoint and ratio <= MAX_WORKING_RATIO]
    return ratios[endpoint] >= max(MIN_ERROR_RATIO, PEER_FACTOR * median_low(working or [0.0]))


def heartbeat_rows(fields: Sequence[Any]) -> Iterator[tuple[str, str]]:
    """Yield each client and its heartbeat row from an HRANDFIELD reply, skipping the total and oversized rows."""
    is_resp3 = bool(fields) and isinstance(fields[0], list | tuple)
    for client, text in fields if is_resp3 else zip(fields[::2], fields[1::2], strict=False):
        if client != "total" and isinstance(text, str) and len(text) <= ROW_MAX_BYTES:
            yield client, text


def _parse_rows(texts: Iterable[str]) -> Iterator[dict[str, Any]]:
    """Yield the JSON object in each heartbeat row, skipping malformed rows."""
    for text in texts:
        try:
            row = json.loads(text.partition(" ")[2])
        except ValueError, RecursionError:
            continue
        if isinstance(row, dict):
            yield row


def _endpoint_pairs(values: object) -> Iterator[tuple[str, tuple[float, float]]]:
    """Yield each endpoint with its pair of non-negative numbers from a JSON object, skipping malformed entries."""
    for endpoint, pair in values.items() if isinstance(values, dict) else ():
        match pair:
            case [int() | float() as first, int() | float() as second] if first >= 0 and second >= 0:
                yield endpoint, (first, second)
