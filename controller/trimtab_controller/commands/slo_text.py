"""Text rendering of a service's SLO status, for `status`, `plan` and `explain`."""

from collections.abc import Mapping
from typing import Any


def format_slo(report: Mapping[str, Any]) -> list[str]:
    """Render an SLO report as one line for each objective, after one for an idle service or a missing target."""
    lines = [report["explanation"]] if report["status"] in ("idle", "unset") else []
    return lines + [objective["summary"] for objective in report["objectives"]]
