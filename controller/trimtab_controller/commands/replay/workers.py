"""Parallel backtesting of services. Workers return rendered reports, which need far less memory than results."""

import json
import os
import signal
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass, field
from multiprocessing import get_context

from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.commands.replay.report import SloSource, build_report
from trimtab_controller.commands.replay.report_html import render_service
from trimtab_controller.commands.replay.report_json import as_json
from trimtab_controller.commands.replay.report_text import as_text
from trimtab_controller.commands.replay.slo_option import with_latency_targets
from trimtab_controller.commands.replay.summary import ServiceSummary, summarize
from trimtab_controller.model.metric_history import MetricHistory
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.replay.backtest import InsufficientHistoryError, run_backtest
from trimtab_controller.replay.derived_slo import derive_latency_targets
from trimtab_controller.replay.suggest import ScalingChange, try_changes

MAX_WORKERS = 2
"""Backtests that run while the next history is read. More would be faster, but need too much memory for a laptop."""


@dataclass(slots=True)
class BacktestInput:
    """One service's policy, metric history and current autoscaler, and any problems in reading them."""

    policy: LoadPolicy
    past: MetricHistory
    scaler: HpaView | None = None
    problems: list[str] = field(default_factory=list)
    window_minutes: int = 1
    """The window of the history's rates."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReportOptions:
    """What to report on each service.

    Args:
        slo_sources: where each policy's SLO comes from, by its key. `HISTORY` asks for it to be derived.
    """

    slo_sources: Mapping[str, SloSource]
    gpu_hour_price: float | None = None
    with_suggestions: bool = False
    is_example: bool = False


@dataclass(frozen=True, slots=True)
class RenderedReport:
    """A backtest's report in every format, with its row of the summary and the first suggested change."""

    text: str
    json: str
    html: str
    summary: ServiceSummary
    change: ScalingChange | None


def backtest_and_render(inputs: BacktestInput, options: ReportOptions) -> RenderedReport:
    """Backtest one service and render its report in every format.

    Raises:
        InsufficientHistoryError: the history has no request rates or no latencies.
    """
    policy = inputs.policy
    slo_source = options.slo_sources[policy.key]
    if slo_source is SloSource.HISTORY:
        targets = derive_latency_targets(inputs.past)
        policy = with_latency_targets(policy, targets) if targets else policy
        slo_source = SloSource.HISTORY if targets else SloSource.DEFAULT
    result = run_backtest(policy, inputs.past, inputs.scaler, window_minutes=inputs.window_minutes)
    report = build_report(
        result,
        slo_source=slo_source,
        gpu_hour_price=options.gpu_hour_price,
        trials=try_changes(result) if options.with_suggestions else None,
        is_example=options.is_example,
    )
    return RenderedReport(
        text=as_text(report),
        json=json.dumps(as_json(report), ensure_ascii=False),
        html=render_service(report),
        summary=summarize(report),
        change=None if report.suggestion is None else report.suggestion.change,
    )


def backtest_all(
    services: Iterable[BacktestInput], options: ReportOptions, *, many: bool
) -> Iterator[tuple[BacktestInput, RenderedReport | None]]:
    """Backtest the services concurrently and yield each with its report, in order. `many` enables worker processes.

    A service that cannot be evaluated has no report, and the reason is among its problems.
    """
    pending = deque[tuple[BacktestInput, Future[RenderedReport]]]()

    def drain(at_most: int) -> Iterator[tuple[BacktestInput, RenderedReport | None]]:
        """Yield the finished reports in order, waiting until at most `at_most` are pending."""
        while len(pending) > at_most or (pending and pending[0][1].done()):
            inputs, future = pending.popleft()
            yield inputs, _await_report(inputs, future)

    with _create_executor(many=many) as executor:
        for inputs in services:
            pending.append((inputs, executor.submit(backtest_and_render, inputs, options)))
            yield from drain(MAX_WORKERS)
        yield from drain(0)


def _await_report(inputs: BacktestInput, future: Future[RenderedReport]) -> RenderedReport | None:
    """Return a service's report, or add the reason for its failure to the service's problems."""
    try:
        return future.result()
    except InsufficientHistoryError as error:
        if inputs.past.minutes or not inputs.problems:  # otherwise a problem already explains the empty history
            inputs.problems.append(str(error))
    except Exception as error:  # noqa: BLE001  one service must not cost the others their reports
        inputs.problems.append(f"the backtest failed with {error!r}; please report this, with the file from --save")
    return None


def _create_executor(*, many: bool) -> ProcessPoolExecutor | ThreadPoolExecutor:
    """Create a process pool if there are many services and enough CPUs, and a single worker thread otherwise."""
    if not many or (os.cpu_count() or 1) < MAX_WORKERS:
        return ThreadPoolExecutor(1)
    # With the default SIGINT handler, Ctrl-C ends the workers without a traceback.
    return ProcessPoolExecutor(MAX_WORKERS, get_context("spawn"), signal.signal, (signal.SIGINT, signal.SIG_DFL))
