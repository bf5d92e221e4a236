"""The figures of one run."""

from itertools import pairwise
from math import inf
from typing import NamedTuple

from lab.simulations.limit.fleet import Fleet, Step
from trimtab_common.policy.assumed_slo import TOKEN_SECONDS
from trimtab_common.signals import Signal


class Result(NamedTuple):
    """What a scene's users and its operator saw.

    Attributes:
        rps: the completions.
        server_seconds: their mean time on a server.
        total_seconds: the mean time from arrival to response, or to the end of the run.
        failed_share: the attempts that a full server refused, or that timed out.
        slo_share: the servers' responses within the stated or an LLM's assumed targets; behind a gateway,
            `on_time_share`.
        on_time_share: the requests that succeeded within the latency target, including their wait.
        dead_letters: without those of bad input.
        needless_raises: see `Fleet`.
    """

    rps: float
    server_seconds: float
    total_seconds: float
    failed_share: float
    slo_share: float
    on_time_share: float
    dead_letters: int
    replica_hours: float
    steps: tuple[Step, ...]
    needless_raises: int = 0

    @property
    def limits(self) -> list[int]:
        """The limits, in order."""
        return [step.limit for step in self.steps]

    def changes_per_hour(self, start: float, end: float) -> float:
        """Return how often the limit changed within a period, other than with the number of servers."""
        changes = sum(start <= new.at < end and new.servers == old.servers for old, new in pairwise(self.steps))
        return 3600 * changes / (end - start)


def measure(fleet: Fleet) -> Result:
    """Summarize a fleet whose scene has ended."""
    ledger = fleet.ledger
    now = fleet.timeline.now
    ages = [now - request.enqueued_at for request in ledger.open.values()]
    overdue = sum(age > ledger.slo_seconds for age in ages)
    completed = max(ledger.completed, 1)
    on_time_share = ledger.on_time / (completed + ledger.lost + overdue)
    has_gateway = fleet.scene.client == "gateway"
    return Result(
        rps=completed / now,
        server_seconds=ledger.server_seconds / completed,
        total_seconds=(ledger.total_seconds + sum(ages)) / (completed + len(ages)),
        failed_share=ledger.failed_attempts / (ledger.failed_attempts + completed),
        slo_share=on_time_share if has_gateway else _share_within_targets(fleet),
        on_time_share=on_time_share,
        dead_letters=0 if has_gateway else ledger.lost,
        replica_hours=fleet.replica_seconds / 3600,
        steps=tuple(fleet.steps),
        needless_raises=fleet.needless_raises,
    )


def _share_within_targets(fleet: Fleet) -> float:
    scene = fleet.scene
    latency = fleet.ledger.slo_seconds
    ttft = (scene.ttft_seconds or inf) if scene.states_slo else TOKEN_SECONDS[Signal.TTFT]
    itl = (scene.itl_seconds or inf) if scene.states_slo else TOKEN_SECONDS[Signal.ITL]
    calls = fleet.served
    within = sum(call.seconds <= latency and call.ttft_seconds <= ttft and call.itl_seconds <= itl for call in calls)
    return within / max(len(calls), 1)
