"""The past of one service judged, and told as text: its figures fill the memory if many services keep them."""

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
"""Services that are played at a time, while the next one is read: more would need more memory than a laptop spares."""


@dataclass(slots=True)
class Recalled:
    """One service: its policy, what scales it now, what is known of its past, and in words what is not."""

    policy: LoadPolicy
    past: MetricHistory
    scaler: HpaView | None = None
    problems: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class Judged:
    """The verdict as text, as a JSON document, and as a part of the page; or why there is none.

    Args:
        change: what is suggested, if that was asked for.
    """

    text: str = ""
    document: str = ""
    part: str = ""
    change: Change | None = None
    refused: str = ""


def judge(one: Recalled, gpu_hour: float | None, *, changes: bool) -> Judged:
    """The verdict on one service. `changes`: whether to try some of its policy."""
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
    """The verdict on each, in their order. `many`: so that processes of their own are worth their start."""
    waiting = deque[tuple[Recalled, Future[Judged]]]()

    def told(at_most: int) -> Iterator[tuple[Recalled, Judged]]:
        while len(waiting) > at_most or (waiting and waiting[0][1].done()):
            one, verdict = waiting.popleft()
            yield one, verdict.result()

    with _players(many=many) as players:
        try:
            for one in services:
                waiting.append((one, players.submit(judge, one, gpu_hour, changes=changes)))
                yield from told(PLAYERS)
        except TrimtabError:  # what was read before counts
            yield from told(0)
            raise
        yield from told(0)


def _players(*, many: bool) -> ProcessPoolExecutor | ThreadPoolExecutor:
    if not many or (os.cpu_count() or 1) < PLAYERS:
        return ThreadPoolExecutor(1)
    # Ctrl-C ends them at once, and without a word.
    return ProcessPoolExecutor(PLAYERS, get_context("spawn"), signal.signal, (signal.SIGINT, signal.SIG_DFL))
