"""Backtest the demo's run as `trimtab replay` does, treating each second of metrics as one minute."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace

import yaml

from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.commands.replay.report import comparison_table, conclusions
from trimtab_controller.commands.table import table
from trimtab_controller.errors import TrimtabError
from trimtab_controller.model.metric_history import MINUTE
from trimtab_controller.observe.prometheus import PrometheusServer
from trimtab_controller.observe.prometheus_response import LabelCache, QueryResult, R
from trimtab_controller.observe.range_queries import build_history_queries, read_history
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.replay.backtest import run_backtest
from trimtab_controller.scaler.parse import parse_autoscaler as read_hpa
from trimtab_controller.settings import Settings, Url

WINDOW = re.compile(r"(?<=[\[ ])(\d+)(ms|s|m|h)\b")
SECONDS_PER_UNIT = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0}
MIN_WINDOW_SECONDS = 4
"""The shortest range window in seconds, which at one scrape per second is also its number of samples."""


class TimeLapsePrometheus(PrometheusServer):
    """A Prometheus client that stretches the time since `origin` by a factor of 60."""

    def __init__(self, url: str, origin: float) -> None:
        super().__init__(url, Settings(prometheus_url=Url(url)))
        self._origin = origin

    def read(self, query: str, at: float, deadline: Deadline, labels: LabelCache[R]) -> QueryResult[R]:
        """Run an instant query at the real time that corresponds to the stretched time `at`."""
        return super().read(_shrink_windows(query), self._real_time(at), deadline, labels)

    def range(
        self, query: str, since: float, until: float, step: float, deadline: Deadline
    ) -> tuple[tuple[float, float], ...]:
        """Run a range query in stretched time. `step` must be a whole number of minutes."""
        real = super().range(
            _shrink_windows(query), self._real_time(since), self._real_time(until), step / MINUTE, deadline
        )
        return tuple((self._origin + (at - self._origin) * MINUTE, value) for at, value in real)

    def _real_time(self, at: float) -> float:
        return self._origin + (at - self._origin) / MINUTE


def _shrink_windows(query: str) -> str:
    """Divide the range windows of a PromQL query by 60, down to a minimum."""

    def seconds(match: re.Match[str]) -> str:
        window_seconds = float(match[1]) * SECONDS_PER_UNIT[match[2]]
        return (
            match[0]
            if window_seconds < MIN_WINDOW_SECONDS
            else f"{max(MIN_WINDOW_SECONDS, round(window_seconds / MINUTE))}s"
        )

    return WINDOW.sub(seconds, query)


def format_backtest(
    url: str, policy: str, hpa: Mapping[str, object] | None, started_at: float, seconds: float
) -> Iterator[str]:
    """Yield the lines of the backtest report for the demo's run. Errors are yielded as lines, not raised."""
    origin = int(started_at) // MINUTE * MINUTE
    server = TimeLapsePrometheus(url, origin)
    since = origin + int(started_at - origin) * MINUTE
    until = since + int(seconds) * MINUTE
    yield "Backtest of this run by `trimtab replay`, with each second treated as a minute"
    try:
        parsed_policy = LoadPolicy.model_validate(yaml.safe_load(policy))
        server.reload_credentials()
        history = read_history(server, build_history_queries(server, parsed_policy, since, until), since, until)
        result = run_backtest(parsed_policy, history, None if hpa is None else read_hpa(dict(hpa)))
    except (TrimtabError, ValueError) as error:
        yield f"  {error}"
        return
    finally:
        server.close()
    header, rows = comparison_table(result)
    yield from table(header, rows, "  ").splitlines()
    yield from (f"  {line}" for line in conclusions(replace(result, notes=()), None))
