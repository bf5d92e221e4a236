"""What is remembered of the gateways' admission counters."""

from dataclasses import dataclass

from trimtab_controller.model.snapshot import AdmissionCounters


@dataclass(frozen=True, slots=True)
class AdmissionTotals:
    """The gateways' counts up to time `at`, continued across counter resets, and the replicas that served then."""

    at: float
    arrived: int = 0
    admitted: int = 0
    refused: int = 0
    late: int = 0
    replicas: int = 0


@dataclass(frozen=True, slots=True)
class AdmissionState:
    """The recent readings of the gateways' admission counters.

    Args:
        counters: the last reading.
        totals: one for each reading of the last minute, oldest first.
        warm_at: when the last cold start ends, including the admission of its backlog.
        has_backlog: whether more requests waited than were in flight at the last reading.
    """

    counters: AdmissionCounters
    totals: tuple[AdmissionTotals, ...]
    warm_at: float = 0.0
    has_backlog: bool = False


@dataclass(frozen=True, slots=True)
class PriorityMix:
    """The requests of each priority: rates over the `seconds` before `at`, and the gateways' gauges at that time.

    Only the fields that say so include low-priority requests. `seconds` is 0 if the rates are unknown.

    Args:
        direct_rps: the requests that reached the servers without passing a gateway.
    """

    at: float
    seconds: float = 0.0
    arrived_rps: float = 0.0
    admitted_rps: float = 0.0
    direct_rps: float = 0.0
    prefill_bytes_per_second: float = 0.0
    in_flight: float = 0.0
    low_priority_rps: float = 0.0
    low_priority_bytes_per_second: float = 0.0
    low_priority_in_flight: float = 0.0
    low_priority_waiting: float = 0.0

    @property
    def has_low_priority(self) -> bool:
        """Return whether any low-priority request was admitted, in flight or waiting."""
        return bool(self.low_priority_rps or self.low_priority_in_flight or self.low_priority_waiting)


@dataclass(frozen=True, slots=True)
class LowPriorityState:
    """The recent mix of priorities.

    Args:
        mixes: one for each reading that the servers' metrics may still reflect, oldest first.
        unscraped: the admitted requests that the servers' counters do not show yet.
    """

    mixes: tuple[PriorityMix, ...]
    unscraped: float = 0.0
