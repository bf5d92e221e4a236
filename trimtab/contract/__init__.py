"""The Redis key names and document formats that the controller and its clients share.

These names and formats are public, so any change belongs in CHANGELOG.md.
"""

from trimtab.contract.keys import (
    ADMISSION_GAUGE_SECONDS,
    FAILURE_REPORT_SECONDS,
    FORM,
    JOBS_QUEUE,
    WANTED_SECONDS,
    Keys,
    QueueKeys,
    policy_index_key,
)
from trimtab.contract.ranking import (
    DEFAULT_COMBINE_LIMIT,
    DOCUMENT_VERSION,
    MAX_COMBINE_LIMIT,
    MAX_ENGINES,
    MAX_OFFLOADED_CACHE_TOKENS,
    MAX_PREFILL_MIN_BYTES,
    Admission,
    Balancing,
    Endpoint,
    GatewaySettings,
    InvalidDocument,
    Ranking,
    parse_ranking,
    ranking_document,
)

__all__ = [
    "ADMISSION_GAUGE_SECONDS",
    "DEFAULT_COMBINE_LIMIT",
    "DOCUMENT_VERSION",
    "FAILURE_REPORT_SECONDS",
    "FORM",
    "JOBS_QUEUE",
    "MAX_COMBINE_LIMIT",
    "MAX_ENGINES",
    "MAX_OFFLOADED_CACHE_TOKENS",
    "MAX_PREFILL_MIN_BYTES",
    "WANTED_SECONDS",
    "Admission",
    "Balancing",
    "Endpoint",
    "GatewaySettings",
    "InvalidDocument",
    "Keys",
    "QueueKeys",
    "Ranking",
    "parse_ranking",
    "policy_index_key",
    "ranking_document",
]
