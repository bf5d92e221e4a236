"""The admission counters of one service, for Prometheus and for the controller."""

from collections import Counter
from enum import StrEnum

from trimtab_gateway.scheduling.metrics import Histogram

WAIT_SECONDS_BUCKETS = (0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 120.0, 600.0)


class Refusal(StrEnum):
    """The reasons why a request leaves the hold queue without a server."""

    TIMEOUT = "timeout"
    QUEUE_FULL = "queue_full"
    COLD_START = "cold_start"
    ABANDONED = "abandoned"
    YIELDED = "yielded"
    CACHE_FULL = "cache_full"


class AdmissionCounters:
    """What has happened to a service's requests at this gateway.

    Attributes:
        arrived: leaves out LLM requests of low priority, as do `late` and `prefill_bytes`.
        refused: includes them, as does `wait_seconds`.
        yielded: the requests that could use only spare capacity, by reason.
    """

    def __init__(self) -> None:
        self.arrived = self.late = self.prefill_bytes = 0
        self.low_priority_admitted = self.low_priority_refused = self.low_priority_prefill_bytes = 0
        self.refused = Counter(dict.fromkeys(Refusal, 0))
        self.yielded: Counter[str] = Counter()
        self.wait_seconds = Histogram(WAIT_SECONDS_BUCKETS)

    def count_admission(self, wait_seconds: float, uncached_bytes: int, *, is_low_priority: bool) -> None:
        """Count a request that is about to be routed."""
        self.wait_seconds.observe(wait_seconds)
        if is_low_priority:
            self.low_priority_admitted += 1
            self.low_priority_prefill_bytes += uncached_bytes
        else:
            self.prefill_bytes += uncached_bytes

    def totals(self) -> dict[str, int]:
        """Return the totals under their names in `Keys.admission_counters`."""
        return {
            "arrived": self.arrived,
            "admitted": self.wait_seconds.count - self.low_priority_admitted,
            "refused": self.refused.total() - self.low_priority_refused,
            "late": self.late,
            "prefill_bytes": self.prefill_bytes,
            "low_priority_admitted": self.low_priority_admitted,
            "low_priority_prefill_bytes": self.low_priority_prefill_bytes,
        }
