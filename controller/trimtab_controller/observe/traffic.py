"""Combine the gateways' reports in `Keys.traffic`. Other programs write them, so every value is checked."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from statistics import median_low
from typing import Any

from pydantic import TypeAdapter

from trimtab_common.traffic_report import (
    GATEWAY_PREFIX,
    KEY_TTL_SECONDS,
    SILENT_SECONDS,
    SLOT_SOURCES,
    Activity,
    GatewayReport,
    ServerReport,
)
from trimtab_controller.model.traffic import EndpointTraffic, Traffic, TrafficTotals
from trimtab_controller.observe.admission import parse_number

REPORT_JSON = TypeAdapter(GatewayReport)
MAX_REPORT_BYTES = 2 << 20
"""Bounds the parsing time. A report takes about 200 bytes for each busy server."""
HEARTBEAT_MEMORY_SECONDS = 30.0
"""An expired heartbeat still shows a client for this long, so that its requests do not fall between two ticks."""
SILENT = "a gateway has stopped reporting"
UNREADABLE = "a gateway's report is invalid, or of a later release"
UNREPORTED = "requests come from the client library, or from a gateway that Redis' ACL keeps from reporting"


def parse_traffic(
    fields: Mapping[str, str], ttl_ms: int, heartbeats: Iterable[tuple[str, str]]
) -> tuple[Traffic | None, dict[str, Activity]]:
    """Return the traffic, or None if no gateway reports, and each endpoint's recent rates.

    Args:
        ttl_ms: what is left of the key's TTL, which tells the time by Redis' own clock.
        heartbeats: clients and their rows in `Keys.inflight`, where all that send requests appear.

    Raises:
        ValueError: a total is not a plausible number.
    """
    now = (parse_number("at", fields.get("at")) - ttl_ms) / 1000.0 + KEY_TTL_SECONDS
    reports, gaps = _read_reports(fields, now)
    if not (reports or gaps):
        return None, {}
    others = (row for client, row in heartbeats if GATEWAY_PREFIX + client not in fields)
    if any(now - _valid_until(row) < HEARTBEAT_MEMORY_SECONDS for row in others):
        gaps.add(UNREPORTED)
    servers = defaultdict[str, list[ServerReport]](list)
    rates = defaultdict[str, Activity](Activity)
    for report in reports:
        for endpoint, server in report.servers.items():
            servers[endpoint].append(server)
            rates[endpoint].add(server.recent)
    endpoints = {name: work for name, views in servers.items() if (work := _combine(views)) != EndpointTraffic()}
    slots, source = _most_certain_slots(reports)
    traffic = Traffic(
        totals=_parse_totals(fields),
        waiting=sum(report.waiting for report in reports),
        running=sum(work.running for work in endpoints.values()),
        open_jobs=sum(report.open_jobs for report in reports),
        open_leased=sum(report.open_leased for report in reports),
        slots=slots,
        slots_source=source,
        longest_seconds=max((report.longest_seconds for report in reports), default=0.0),
        endpoints=endpoints,
        missing="; ".join(sorted(gaps)),
        transfers=sum(report.transfers for report in reports),
        riders=sum(report.riders for report in reports),
        rider_rps=sum(activity.riders for activity in rates.values()),
    )
    return traffic, dict(rates)


def _read_reports(fields: Mapping[str, str], now: float) -> tuple[list[GatewayReport], set[str]]:
    """Return the current reports, and the reasons why they may not cover all requests."""
    reports = []
    gaps = set()
    for row in (row for name, row in fields.items() if name.startswith(GATEWAY_PREFIX)):
        overdue_seconds = now - _valid_until(row)
        if overdue_seconds <= 0.0:
            try:
                reports.append(REPORT_JSON.validate_json(row[:MAX_REPORT_BYTES].partition(" ")[2]))
            except ValueError:
                gaps.add(UNREADABLE)
        elif overdue_seconds < SILENT_SECONDS:
            gaps.add(SILENT)
    return reports, gaps | {report.gap for report in reports if report.gap}


def _valid_until(row: str) -> float:
    """Return the Unix time with which a row begins; 0 if it has none."""
    milliseconds = row[:20].partition(" ")[0]
    return int(milliseconds) / 1000.0 if milliseconds.isdecimal() else 0.0


def _parse_totals(fields: Mapping[str, str]) -> TrafficTotals:
    def total(name: str) -> float:
        return parse_number(name, fields.get(name))

    counts = ("arrivals", "completions", "failures", "refusals", "late", "returned_jobs", "riders")
    durations = ("busy_seconds", "completed_seconds", "shareable_seconds", "response_seconds")
    totals: dict[str, Any] = {name: int(total(name)) for name in counts} | {name: total(name) for name in durations}
    return TrafficTotals(since=total("since") / 1000.0, **totals)


def _combine(views: Sequence[ServerReport]) -> EndpointTraffic:
    """Combine the gateways' views of one server. Each has its own requests, but may see the others' tasks."""
    tasks = max(sum(view.own_tasks for view in views), *(view.tasks for view in views))
    return EndpointTraffic(
        running=sum(view.requests for view in views) + tasks,
        tasks=tasks,
        ended_tasks=min(round(sum(view.recent.unnoticed_seconds for view in views)), tasks),  # by Little's law
        sockets=sum(min(view.sockets, view.requests) for view in views),
        has_state=any(view.has_state for view in views),
        is_stalled=any(view.is_stalled for view in views),
    )


def _most_certain_slots(reports: Sequence[GatewayReport]) -> tuple[float | None, str]:
    for source in SLOT_SOURCES:
        if slots := [report.slots for report in reports if report.slots_source == source and report.slots >= 1]:
            return median_low(slots), source
    return None, ""
