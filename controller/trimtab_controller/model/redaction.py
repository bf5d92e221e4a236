"""Keep secrets and bulk out of the journal. What decisions depend on is preserved."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

from trimtab_controller.model.snapshot import HpaView

_KEPT_ANNOTATIONS = ("trimtab/", "autoscaling.keda.sh/paused")
"""Prefixes of the annotations that Trimtab reads. Others, such as last-applied-configuration, may hold anything."""
_KEPT_TRIGGER_METADATA = frozenset(
    {"type", "name", "metricName", "query", "threshold", "value", "valueLocation", "serverAddress", "url"}
)
"""The metadata of a KEDA trigger that Trimtab reads. The rest may hold passwords, headers and connection strings."""
_URL = re.compile(r"([a-z][a-z0-9+.-]{0,30}://)(?:\S*@)?([^/?#\s]*)\S*", re.IGNORECASE)
_URL_FIELDS = frozenset({"serverAddress", "url", "endpoint"})

MAX_TEXT_LENGTH = 2000
MAX_ITEMS = 256
"""The entries kept in one list or mapping. It leaves room for the weights of departed instances."""
MAX_TOTAL_SIZE = 256 * 1024
"""Approximate characters in the inputs of one record: about twice what 100 instances with all signals need."""
_VALUE_OVERHEAD = 8


def redact(hpa: HpaView) -> HpaView:
    """Return the view without the annotations and trigger settings that Trimtab does not read."""
    annotations = {name: value for name, value in hpa.annotations.items() if name.startswith(_KEPT_ANNOTATIONS)}
    return replace(hpa, annotations=annotations, metrics=tuple(map(_redact_metric, hpa.metrics)))


def _redact_metric(metric: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return an HPA metric or KEDA trigger with only the allowed metadata, and its URLs reduced to their origin."""
    redacted = _strip_urls(metric)
    if isinstance(metadata := metric.get("metadata"), Mapping):
        redacted["metadata"] = _strip_urls({key: metadata[key] for key in metadata if key in _KEPT_TRIGGER_METADATA})
    return redacted


def _strip_urls(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Reduce URLs to their origin, because user information, path and query may all carry credentials."""
    return {key: _origin(str(value)) if key in _URL_FIELDS else value for key, value in fields.items()}


def _origin(address: str) -> str:
    """Return the scheme, host and port of an address, without credentials, path or query."""
    match = _URL.match(address.strip())
    return match[1] + match[2] if match else re.split("[/?#]", address.rpartition("@")[2])[0]


@dataclass(slots=True)
class SizeLimiter:
    """Copy JSON values within a size budget, and note whether any entry of a list or mapping was dropped."""

    remaining: int = MAX_TOTAL_SIZE
    dropped_entries: bool = False

    def limit(self, value: Any) -> Any:
        """Return a copy with long text shortened and long collections cut."""
        self.remaining -= _VALUE_OVERHEAD
        if isinstance(value, str):
            text = value[:MAX_TEXT_LENGTH] if self.remaining > 0 else value[:_VALUE_OVERHEAD]
            self.remaining -= len(text)
            self.dropped_entries |= self.remaining <= 0
            return text
        if isinstance(value, dict):
            self.dropped_entries |= len(value) > MAX_ITEMS
            self.remaining -= sum(map(len, islice(value, MAX_ITEMS)))
            return {key[:MAX_TEXT_LENGTH]: self.limit(item) for key, item in islice(value.items(), MAX_ITEMS)}
        if isinstance(value, list | tuple):
            items = [self.limit(item) for item in value[:MAX_ITEMS] if self.remaining > 0]
            self.dropped_entries |= len(items) < len(value)
            return items
        return value
