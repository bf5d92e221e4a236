"""The recorded counts for each request, and the comparison with them."""

import json
from collections.abc import Mapping
from pathlib import Path

RECORD = Path(__file__).with_name("recorded.json")
TOLERANCE = 0.03
"""A smaller rise needs no new record. Several of them add up, because the record stays."""
ADVICE = "remove the added work, or run `python -m lab.counts` and say in the commit why it is needed"


def find_rises(workload: str, counts: Mapping[str, float]) -> list[str]:
    """Describe each count that exceeds its record by more than the tolerance."""
    recorded = json.loads(RECORD.read_text(encoding="utf-8"))[workload]
    return [
        f"{name} rose from {recorded[name]} to {count}"
        for name, count in counts.items()
        if count > recorded[name] * (1 + TOLERANCE)
    ]
