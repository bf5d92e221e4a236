"""Collect the demo's results from the load generator, the servers' counters and the controller's log."""

from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from typing import Any

from lab.clients.latency import summarize_latencies
from lab.demo.scenario import ITL_SLO_SECONDS, TTFT_SLO_SECONDS


class Status(StrEnum):
    """How a request ended."""

    COMPLETED = "completed"
    REFUSED = "refused"
    FAILED = "failed"
    UNFINISHED = "unfinished"


@dataclass(frozen=True, slots=True)
class Outcome:
    """One request through one load balancer. Without a first token, `ttft_seconds` is the time that it waited."""

    side: str
    phase: str
    status: Status
    ttft_seconds: float
    mean_itl_seconds: float
    send_delay_seconds: float = 0.0

    @property
    def meets_slo(self) -> bool:
        """Whether the response was complete, and both its first token and the following ones came in time."""
        is_timely = self.ttft_seconds <= TTFT_SLO_SECONDS and self.mean_itl_seconds <= ITL_SLO_SECONDS
        return self.status == Status.COMPLETED and is_timely


@dataclass(frozen=True, slots=True)
class CacheUse:
    """The prompt tokens that servers have processed, and those of them that they found in their prefix caches."""

    prompt_tokens: float = 0.0
    cached_tokens: float = 0.0

    def __add__(self, other: CacheUse) -> CacheUse:
        return CacheUse(self.prompt_tokens + other.prompt_tokens, self.cached_tokens + other.cached_tokens)

    def __sub__(self, other: CacheUse) -> CacheUse:
        return CacheUse(self.prompt_tokens - other.prompt_tokens, self.cached_tokens - other.cached_tokens)

    @property
    def hit_rate(self) -> float | None:
        """The cached share of the prompt tokens, or None if there were none."""
        return self.cached_tokens / self.prompt_tokens if self.prompt_tokens else None


@dataclass(frozen=True, slots=True)
class Stats:
    """One load balancer's results in some phases. A figure is None if there is nothing to compute it from.

    Args:
        within_slo: the share of all requests, so that refused, failed and unfinished ones count as misses.
        ttft_p50_seconds: like the p95, over the requests that were neither refused nor failed.
    """

    requests: int
    within_slo: float | None
    ttft_p50_seconds: float | None
    ttft_p95_seconds: float | None
    cache_hit_rate: float | None
    refused: int
    failed: int
    unfinished: int


@dataclass(frozen=True, slots=True)
class Change:
    """A value that the controller changed at the Unix time `at`, and why."""

    at: float
    field: str
    before: float | str | None
    after: float | str | None
    reason: str

    @property
    def is_ejection(self) -> bool:
        """Whether a server's weight fell to zero."""
        return self.field.startswith("weight ") and bool(self.before) and self.after == 0

    @property
    def raises_bound(self) -> bool:
        """Whether an existing `minReplicas` or `maxReplicas` of the HPA was raised."""
        if self.field not in {"minReplicas", "maxReplicas"} or self.before is None or self.after is None:
            return False
        return float(self.after) > float(self.before)


@dataclass
class DemoResults:
    """Everything that has been measured so far.

    Attributes:
        started_at: the Unix time at which the load started; None until then.
        cache_use: by load balancer and phase.
        replicas: the ready replicas of each fleet at the end of each phase.
        changes: every value that the controller changed, in order.
    """

    started_at: float | None = None
    outcomes: list[Outcome] = field(default_factory=list)
    cache_use: dict[tuple[str, str], CacheUse] = field(default_factory=dict)
    replicas: dict[str, int] = field(default_factory=dict)
    changes: list[Change] = field(default_factory=list)

    def add_load_row(self, row: dict[str, Any]) -> None:
        """Record one output row of the load generator."""
        if "started_at" in row:
            self.started_at = row["started_at"]
        else:
            self.outcomes.append(Outcome(**{**row, "status": Status(row["status"])}))

    def add_log_record(self, record: dict[str, Any]) -> list[Change]:
        """Record and return the changes in one record of the controller's log."""
        if record.get("event") != "decision":
            return []
        at = datetime.fromisoformat(record["ts"]).timestamp()
        changes = [
            Change(at, change["field"], change["before"], change["after"], change["reason"])
            for change in record.get("changes", ())
        ]
        self.changes += changes
        return changes

    def stats(self, side: str, phases: Collection[str]) -> Stats:
        """Summarize the requests that were sent to one load balancer in these phases."""
        outcomes = [outcome for outcome in self.outcomes if outcome.side == side and outcome.phase in phases]
        counts = Counter(outcome.status for outcome in outcomes)
        accepted = (outcome for outcome in outcomes if outcome.status in {Status.COMPLETED, Status.UNFINISHED})
        ttft = summarize_latencies(outcome.ttft_seconds for outcome in accepted)
        cache_use = sum((self.cache_use.get((side, phase), CacheUse()) for phase in phases), CacheUse())
        return Stats(
            requests=len(outcomes),
            within_slo=sum(outcome.meets_slo for outcome in outcomes) / len(outcomes) if outcomes else None,
            ttft_p50_seconds=ttft.p50,
            ttft_p95_seconds=ttft.p95,
            cache_hit_rate=cache_use.hit_rate,
            refused=counts[Status.REFUSED],
            failed=counts[Status.FAILED],
            unfinished=counts[Status.UNFINISHED],
        )

    def send_delay_p99_seconds(self) -> float | None:
        """Return the p99 of the delay between a request's scheduled and actual send time."""
        return summarize_latencies(outcome.send_delay_seconds for outcome in self.outcomes).p99
