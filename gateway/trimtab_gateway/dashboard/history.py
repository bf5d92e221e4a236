"""Samples the services at regular intervals, for the recent figures and the charts."""

import asyncio
from collections import defaultdict, deque
from dataclasses import replace
from typing import NamedTuple
from weakref import WeakKeyDictionary

from trimtab_gateway.dashboard.traffic import Sample, TrafficSummary, Window, measure_traffic, read_sample
from trimtab_gateway.scheduling.metrics import NO_REQUESTS, ServerMetrics, metrics_of
from trimtab_gateway.services.directory import Directory
from trimtab_gateway.services.outcomes import Outcomes
from trimtab_gateway.services.request_counts import Period, RequestCounts, sum_periods
from trimtab_gateway.services.service import Service

WINDOW_SECONDS = 60.0
"""The period that the figures cover. A longer one gives steadier figures, which follow a change later."""
SAMPLE_SECONDS = 10.0
"""The step in which the window moves. A shorter one keeps more samples in memory."""
HISTORY_POINTS = 90
"""The samples that the charts show for a service, which cover 15 minutes."""
_IDLE = measure_traffic(Window(SAMPLE_SECONDS, RequestCounts(), None))


class _Snapshot(NamedTuple):
    """The services' counters at one monotonic time, and by policy the requests that ended since the one before."""

    at: float
    samples: dict[Service, Sample]
    periods: dict[str, Period]

    def subtract_from(self, present: Sample, service: Service) -> Sample:
        """Return what a service has counted since. One that has returned shares only its outcomes with its past."""
        if service in self.samples:
            return present.since(self.samples[service])
        past = (sample.latency for each, sample in self.samples.items() if each.outcomes is service.outcomes)
        return replace(present, latency=present.latency and present.latency.since(next(past, None)))


class _Point(NamedTuple):
    """A point of the charts, for each tenant that had requests, and under None for all."""

    at: float
    traffic: dict[str | None, TrafficSummary]


class History:
    """The recent past of a directory's services. Use it only on the event loop."""

    def __init__(self, directory: Directory) -> None:
        self._directory = directory
        self._clock = directory.shared.clock
        self._snapshots = deque(
            [_Snapshot(self._clock.monotonic(), {}, {})], maxlen=round(WINDOW_SECONDS / SAMPLE_SECONDS) + 1
        )
        self._points = WeakKeyDictionary[Outcomes, deque[_Point]]()
        self._totals = WeakKeyDictionary[Outcomes, dict[str, RequestCounts]]()

    async def run(self) -> None:
        """Take a snapshot at each interval until cancelled, and let requests run between two services."""
        while True:
            await asyncio.sleep(SAMPLE_SECONDS)
            previous = self._snapshots[-1]
            periods = {policy: self._end_period(each) for policy, each in self._directory.shared.outcomes.items()}
            latest = _Snapshot(self._clock.monotonic(), {}, periods)
            self._snapshots.append(latest)
            for service in self._directory.all_services:
                latest.samples[service] = read_sample(service)
                self._add_point(service, previous, latest)
                await asyncio.sleep(0)

    def _end_period(self, outcomes: Outcomes) -> Period:
        """Take a service's latest counts, and add them to its totals. Those leave out the servers, which are many."""
        period = outcomes.take_period()
        totals = self._totals.setdefault(outcomes, defaultdict(RequestCounts))
        for tenant, counts in period.items():
            totals[tenant].add(counts)
            totals[tenant].by_server.clear()
            totals[tenant].retried.clear()
        return period

    def _add_point(self, service: Service, previous: _Snapshot, latest: _Snapshot) -> None:
        """Extend a service's charts."""
        seconds = latest.at - previous.at
        period = latest.periods.get(service.policy, {})
        counted = previous.subtract_from(latest.samples[service], service)
        windows: dict[str | None, Window] = {name: Window(seconds, own, None) for name, own in period.items() if name}
        windows[None] = Window(seconds, sum_periods([period], None), counted)
        point = _Point(self._clock.time(), {tenant: measure_traffic(window) for tenant, window in windows.items()})
        self._points.setdefault(service.outcomes, deque(maxlen=HISTORY_POINTS)).append(point)

    def read_windows(self, service: Service, tenant: str | None) -> tuple[Window, Window]:
        """Return the last minute, and the last two intervals because the newest may be only a moment old."""
        present = read_sample(service) if tenant is None else None

        def read_since(index: int) -> Window:
            first, *later = list(self._snapshots)[index:]
            periods = [*(each.periods.get(service.policy, {}) for each in later), service.outcomes.period]
            counted = present and first.subtract_from(present, service)
            return Window(self._clock.monotonic() - first.at, sum_periods(periods, tenant), counted)

        return read_since(0), read_since(-2)

    def read_replaced_servers(self, service: Service) -> list[tuple[str, ServerMetrics]]:
        """Return the endpoints of the records that a restart has ended, with what they counted in the last minute."""
        samples = [each.samples[service] for each in self._snapshots if service in each.samples]
        known = {engine.server for sample in samples for engine in sample.engines}
        first = self._snapshots[0].samples.get(service)
        before = first.servers if first else {}
        replaced = known.difference(service.pool.members.by_endpoint.values())
        return [(each.endpoint, metrics_of(each).since(before.get(each, NO_REQUESTS))) for each in replaced]

    def read_totals(self, service: Service, tenant: str | None) -> RequestCounts:
        """Return the counts since the gateway's start."""
        return sum_periods([self._totals.get(service.outcomes, {}), service.outcomes.period], tenant)

    def describe_charts(self, service: Service, tenant: str | None) -> dict[str, list[float | None]]:
        """Return the times of the charts' points, and a list of values for each field of the traffic."""
        points = self._points.get(service.outcomes, ())
        rows = [point.traffic.get(tenant, _IDLE) for point in points]
        columns = {name: [row[index] for row in rows] for index, name in enumerate(TrafficSummary._fields)}
        return {"at": [point.at for point in points], **columns}
