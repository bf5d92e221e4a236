"""The state of the method that sizes a fleet by a replica's learned capacity.

Work is stored in reference requests per second. `LoadState.request_cost` converts requests to that unit.
"""

from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated

from trimtab_common.signals import Signal
from trimtab_controller.model.stored_name import stored_as


@dataclass(frozen=True, slots=True)
class ArrivalsState:
    """The requests that have arrived so far.

    Args:
        at: the last tick with data.
        counters: each instance's arrivals counter; -1 while it has no data.
        total: the arrivals of all instances.
        totals: (time, total) over the time that the arrival rate covers, oldest first.
        rate_history: (time, arriving work) once a minute for the last three hours, oldest first.
        rates_valid_at: when rates cover their whole window again after a gap.
        due_starts: the deferred jobs that had been started, which do not count as arrivals.
        source: identifies the query that produced `counters`.
        stored_backlog: the backlog in the workers' queue at the last tick. Its requests do not arrive again.
        stored_growth: by how much it grew in that tick.
    """

    at: float
    counters: Annotated[dict[str, float], stored_as("counted")] = field(default_factory=dict)
    total: float = 0.0
    totals: tuple[tuple[float, float], ...] = ()
    rate_history: Annotated[tuple[tuple[float, float], ...], stored_as("minutes")] = ()
    rates_valid_at: Annotated[float, stored_as("full_at")] = 0.0
    due_starts: int | None = None
    source: int | None = None
    stored_backlog: int = 0
    stored_growth: int = 0


@dataclass(frozen=True, slots=True)
class ScrapeState:
    """What Prometheus' scrapes have shown of the servers.

    Args:
        late_at: when a busy server last answered a scrape late.
        page_seconds: the shortest time that the metrics page has been seen to take; 0 if that is unknown.
    """

    late_at: float | None = None
    page_seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class LoadState:
    """The load on one replica, as moving averages over enough requests.

    Args:
        at: the last update.
        source: identifies the queries that measure the tokens.
        samples: how many ticks the averages include.
        served_rps: the successful requests per second.
        in_flight: the requests in flight; 0 if they are unknown.
        response_seconds: the mean response time.
        tokens_per_request: by signal, the output tokens and the weighted uncached input tokens.
        request_cost: the work of a request, in reference requests. Those are the first ones that were measured.
        slo_ratio: the worst latency as a multiple of its target.
        queued_share: the share of the replicas in which a request waits.
        usual_errors: the error ratio over hours. Only errors above it can be refusals.
    """

    at: float
    source: int = 0
    samples: int = 0
    served_rps: float = 0.0
    in_flight: float = 0.0
    response_seconds: float = 0.0
    tokens_per_request: dict[Signal, float] = field(default_factory=dict)
    request_cost: float = 1.0
    slo_ratio: float = 0.0
    queued_share: float = 0.0
    usual_errors: float = 0.0
    cache_usage: float = 0.0
    """The share of a decode server's KV cache that is in use; 0 if that is unknown."""


class TrialPhase(StrEnum):
    """What a trial waits for."""

    ADDING = "adding"
    """For the added replicas to lower the load of the others."""
    IMPROVING = "improving"
    """For a response time that has fallen to settle."""
    GROWING = "growing"
    """To see whether a response time that has risen quickly keeps rising."""
    FAILED = "failed"
    """For the response time to change, since more replicas did not lower it."""


@dataclass(frozen=True, slots=True)
class Trial:
    """An attempt to meet the SLO by giving each replica less work.

    Args:
        started_at: when the current step began.
        since: when its phase began.
        replicas: the size of the fleet before any were added; 0 if an earlier trial has added them.
        overload: the throughput of a replica at which the SLO was missed.
        baseline: the throughput before the current step added replicas.
        lowest_baseline: bounds the retries until more replicas have helped.
        target: the throughput that is being tried.
        response_seconds: the response time when the phase began.
        has_helped: whether an earlier step has lowered the response time.
    """

    started_at: float
    since: float
    replicas: int
    overload: float
    baseline: float
    lowest_baseline: float
    target: float
    response_seconds: float
    phase: TrialPhase = TrialPhase.ADDING
    has_helped: bool = False

    @property
    def has_failed(self) -> bool:
        """Return whether the last step has left the response time as it was."""
        return self.phase is TrialPhase.FAILED


@dataclass(frozen=True, slots=True)
class CapacityState:
    """What is known about the work that one replica sustains within the SLO.

    Args:
        at: the last update.
        capacity: the current estimate.
        sustained: the mean throughput over one startup time.
        usual_in_flight: the mean requests in flight of a replica that meets the SLO near its capacity.
        recent: the sliding-window maximum of the throughput, as (time, throughput) pairs.
        ceiling: the limit for probing that the last overload has set; None if there was none.
        highest_served: the highest throughput within the SLO. Beyond it, the estimate is extrapolated.
        violated_at: when the fleet was last overloaded.
        revision: the pod template for which this was learned; None if it is unknown.
        cache_full_at: when the KV caches of decode servers were last nearly full.
        trial: set from an SLO violation without a queue until the SLO is met again.
        fastest_seconds: the shortest recent response time within the SLO; 0 if there was none.
        fast_at: when responses were last about as fast as that.
        trial_bound: the lowest baseline of the last trial.
        cpu_cores: the CPU of the replicas for which this was learned; None if it is unknown.
    """

    at: float
    capacity: float
    sustained: float = 0.0
    usual_in_flight: float = 0.0
    recent: tuple[tuple[float, float], ...] = ()
    ceiling: float | None = None
    violated_at: float | None = None
    revision: str | None = None
    highest_served: float = 0.0
    cache_full_at: float | None = None
    trial: Trial | None = None
    fastest_seconds: float = 0.0
    fast_at: float | None = None
    trial_bound: float = 0.0
    cpu_cores: float | None = None

    @property
    def is_on_trial(self) -> bool:
        """Return whether more replicas are being tried."""
        return self.trial is not None and not self.trial.has_failed

    def scaled(self, factor: float) -> CapacityState:
        """Return the estimate in a unit of work that is `factor` times smaller."""
        return replace(
            self,
            capacity=factor * self.capacity,
            sustained=factor * self.sustained,
            highest_served=factor * self.highest_served,
            recent=(),
            trial=None,
            trial_bound=factor * self.trial_bound,
            fastest_seconds=self.fastest_seconds / factor,
            ceiling=self.ceiling and factor * self.ceiling,
        )


@dataclass(frozen=True, slots=True)
class HitRateState:
    """The fleet's prefix cache hit rate, and the last removal of a replica with its cache.

    Args:
        at: when the hit rate was last measured.
        current: its mean over a few minutes.
        replicas: the replicas that had a cache in the last tick.
        scaled_in_at: when that number last fell.
    """

    at: float
    current: float
    replicas: int = 0
    scaled_in_at: float | None = None


@dataclass(frozen=True, slots=True)
class Reserve:
    """The capacity that is kept for load that returns, as chosen by a backtest of the arrival rates.

    Args:
        at: the time of the last rate that the backtest included.
        window_seconds: how long a peak keeps its replicas.
        headroom: the factor by which the capacity exceeds that peak.
        missed_share: the share of the requests that would have found too few replicas without this reserve.
        burst_factor: the headroom that an autoscaler with the shortest window needs, surges included.
    """

    at: float = 0.0
    window_seconds: float = 480.0
    headroom: float = 1.0
    missed_share: float = 0.0
    burst_factor: float = 1.0
