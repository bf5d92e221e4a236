"""The input of the capacity model: what one average replica shows in one tick."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Observation:
    """What the fleet shows in one tick.

    Args:
        lag_seconds: how long a change takes to show in full in the other fields.
        replicas: how many serve.
        is_at_maximum: whether the policy allows no more of them.
        throughput: the work that one replica serves.
        counts_tokens: whether that work follows the size of the requests.
        in_flight: the requests in one replica; 0 if that is unknown.
        response_seconds: the mean response time of a request with one unit of work.
        slo_ratio: the worst latency as a multiple of its target.
        error_ratio: the errors beyond the usual ones, as a multiple of what the SLO allows.
        queued_share: the share of the replicas in which a request waits.
        has_backlog: whether many requests wait at this moment.
        has_standing_queue: whether work has waited for long enough to prove that the replicas are full.
        revision: the pod template of all replicas, if they share one.
        cache_usage: the share of a decode server's KV cache that is in use; 0 if that is unknown.
        cpu_cores: the CPU that a replica may use, if it is known.
    """

    at: float
    lag_seconds: float
    replicas: int
    is_at_maximum: bool
    throughput: float
    counts_tokens: bool
    in_flight: float
    response_seconds: float
    slo_ratio: float
    error_ratio: float
    queued_share: float
    has_backlog: bool
    has_standing_queue: bool
    revision: str | None
    cache_usage: float = 0.0
    cpu_cores: float | None = None
