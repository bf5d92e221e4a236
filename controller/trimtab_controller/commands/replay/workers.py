"""Parallel backtesting of services. Workers return rendered reports, which need far less memory than results."""

from __future__ import annotations

import json
import os
import signal
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass, field
from multiprocessing import get_context

from trimtab_controller.commands.replay.policy_edit import suggestion_as_json, suggestion_as_text
from trimtab_controller.commands.replay.report import as_json, as_text
from trimtab_controller.commands.replay.report_html import render_service
from trimtab_controller.errors import TrimtabError
from trimtab_controller.model.metric_history import MetricHistory
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.replay.backtest import run_backtest
from trimtab_controller.replay.suggest import SuggestedChange, suggest

MAX_WORKERS = 2
"""Backtests that run while the next history is read. More would be faster, but need too much memory for a laptop."""


@dataclass(slots=True)
class BacktestInput:
    """One service's policy, metric history and current autoscaler, and any problems in reading them."""

    policy: LoadPolicy
    past: MetricHistory
    scaler: HpaView | None = None
    problems: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class RenderedReport:
    """A backtest's report as text, as JSON (`document`) and as HTML (`part`).

    Args:
        change: the suggested change, if one was requested and found.
        refused: why the backtest could not run; the other fields are then empty.
    """

    text: str = ""
    document: str = ""
    part: str = ""
    change: SuggestedChange | None = None
    refused: str = ""


def backtest_and_render(inputs: BacktestInput, gpu_hour: float | None, *, with_suggestion: bool) -> RenderedReport:
    """Backtest one service and render its report in every format, optionally with a suggested policy change."""
    try:
        result = run_backtest(inputs.policy, inputs.past, inputs.scaler)
    except ValueError as error:
        return RenderedReport(refused=str(error))
    document = as_json(result)
    text = as_text(result, gpu_hour)
    change = None
    if with_suggestion:
        change = suggest(inputs.policy, result, inputs.scaler)
        document["suggestion"] = suggestion_as_json(change)
        text += f"\n{suggestion_as_text(result, change)}"
    return RenderedReport(text, json.dumps(document, ensure_ascii=False), render_service(result, gpu_hour), change)


def backtest_all(
    services: Iterable[BacktestInput], gpu_hour: float | None, *, with_suggestion: bool, many: bool
) -> Iterator[tuple[BacktestInput, RenderedReport]]:
    """Backtest the services concurrently and yield each with its report, in order. `many` enables worker processes."""
    pending = deque[tuple[BacktestInput, Future[RenderedReport]]]()

    def drain(at_most: int) -> Iterator[tuple[BacktestInput, RenderedReport]]:
        """Yield the finished reports in order, waiting until at most `at_most` are pending."""
        while len(pending) > at_most or (pending and pending[0][1].done()):
            inputs, future = pending.popleft()
            yield inputs, future.result()

    with _create_executor(many=many) as executor:
        try:
            for inputs in services:
                pending.append(
                    (inputs, executor.submit(backtest_and_render, inputs, gpu_hour, with_suggestion=with_suggestion))
                )
                yield from drain(MAX_WORKERS)
        except TrimtabError:  # still report the services that were read
            yield from drain(0)
            raise
        yield from drain(0)


def _create_executor(*, many: bool) -> ProcessPoolExecutor | ThreadPoolExecutor:
    """Create a process pool if there are many services and enough CPUs, and a single worker thread otherwise."""
    if not many or (os.cpu_count() or 1) < MAX_WORKERS:
        return ThreadPoolExecutor(1)
    # With the default SIGINT handler, Ctrl-C ends the workers without a traceback.
    return ProcessPoolExecutor(MAX_WORKERS, get_context("spawn"), signal.signal, (signal.SIGINT, signal.SIG_DFL))
