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

from trimtab_controller.commands.replay.policy_edit import suggested, suggestion
from trimtab_controller.commands.replay.report import as_json, as_text
from trimtab_controller.commands.replay.report_html import service
from trimtab_controller.errors import TrimtabError
from trimtab_controller.model.metric_history import MetricHistory
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.replay.backtest import replayed
from trimtab_controller.replay.suggest import Change, suggest

PLAYERS = 2
"""Backtests that run while the next history is read. More would be faster, but need too much memory for a laptop."""


@dataclass(slots=True)
class Recalled:
    """One service's policy, metric history and current autoscaler, and any problems in reading them."""

    policy: LoadPolicy
    past: MetricHistory
    scaler: HpaView | None = None
    problems: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Judged:
    """A backtest's report as text, as JSON (`document`) and as HTML (`part`).

    Args:
        change: the suggested change, if one was requested and found.
        refused: why the backtest could not run; the other fields are then empty.
    """

    text: str = ""
    document: str = ""
    part: str = ""
    change: Change | None = None
    refused: str = ""


def judge(one: Recalled, gpu_hour: float | None, *, changes: bool) -> Judged:
    """Backtest one service and render its report in every format, optionally with a suggested policy change."""
    try:
        verdict = replayed(one.policy, one.past, one.scaler)
    except ValueError as error:
        return Judged(refused=str(error))
    document, text, change = as_json(verdict), as_text(verdict, gpu_hour), None
    if changes:
        change = suggest(one.policy, verdict, one.scaler)
        document["suggestion"] = suggestion(change)
        text += f"\n{suggested(verdict, change)}"
    return Judged(text, json.dumps(document, ensure_ascii=False), service(verdict, gpu_hour), change)


def judged(
    services: Iterable[Recalled], gpu_hour: float | None, *, changes: bool, many: bool
) -> Iterator[tuple[Recalled, Judged]]:
    """Backtest the services concurrently and yield each with its report, in order. `many` enables worker processes."""
    waiting = deque[tuple[Recalled, Future[Judged]]]()

    def told(at_most: int) -> Iterator[tuple[Recalled, Judged]]:
        """Yield the finished reports in order, waiting until at most `at_most` are pending."""
        while len(waiting) > at_most or (waiting and waiting[0][1].done()):
            one, verdict = waiting.popleft()
            yield one, verdict.result()

    with _players(many=many) as players:
        try:
            for one in services:
                waiting.append((one, players.submit(judge, one, gpu_hour, changes=changes)))
                yield from told(PLAYERS)
        except TrimtabError:  # still report the services that were read
            yield from told(0)
            raise
        yield from told(0)


def _players(*, many: bool) -> ProcessPoolExecutor | ThreadPoolExecutor:
    """Create a process pool if there are many services and enough CPUs, and a single worker thread otherwise."""
    if not many or (os.cpu_count() or 1) < PLAYERS:
        return ThreadPoolExecutor(1)
    # With the default SIGINT handler, Ctrl-C ends the workers without a traceback.
    return ProcessPoolExecutor(PLAYERS, get_context("spawn"), signal.signal, (signal.SIGINT, signal.SIG_DFL))
