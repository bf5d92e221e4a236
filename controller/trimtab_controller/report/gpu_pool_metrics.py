"""The metrics of GPU pools, which are computed from each pool's last allocation at scrape time."""

from collections.abc import Callable, Iterable, Iterator, Mapping

from prometheus_client.core import GaugeMetricFamily

from trimtab_controller.model.gpu_pool import GpuAllocation
from trimtab_controller.report.gpu_pools import GpuPoolHistory

type Values = Mapping[tuple[str, ...], int | None]
"""Metric values by their label values, excluding `pool`. None omits the series."""


class GpuPoolCollector:
    """A prometheus-client collector of one metric across all GPU pools."""

    def __init__(
        self,
        history: GpuPoolHistory,
        name: str,
        documentation: str,
        labels: str,
        read: Callable[[GpuAllocation], Values],
    ) -> None:
        self._history = history
        self._name = name
        self._documentation = documentation
        self._labelnames = ("pool", *labels.split())
        self._read = read

    def describe(self) -> Iterable[GaugeMetricFamily]:
        """Return the metric's family without samples, for registration."""
        return (GaugeMetricFamily(self._name, self._documentation, labels=self._labelnames),)

    def collect(self) -> Iterator[GaugeMetricFamily]:
        """Yield the metric's family with the samples of each pool."""
        (family,) = self.describe()
        for allocation in self._history.allocations():
            for labels, value in self._read(allocation).items():
                if value is not None:
                    family.add_metric((allocation.pool, *labels), value)
        yield family


def _held_gpus(allocation: GpuAllocation) -> Values:
    """Return the GPUs that each member holds, and those of other workloads under the empty name."""
    others = None if allocation.gpus is None else allocation.other_gpus
    return {("",): others, **{(share.policy,): share.held_gpus for share in allocation.shares}}


def _replicas(allocation: GpuAllocation) -> Values:
    """Return each member's replica counts."""
    names = ("minimum", "needed", "wanted", "granted")
    return {(share.policy, name): getattr(share, name) for share in allocation.shares for name in names}


# fmt: off
GPU_POOL_METRICS: tuple[tuple[str, str, str, Callable[[GpuAllocation], Values]], ...] = (
    ("trimtab_gpu_pool_gpus", "The size of a GPU pool; no series while it is unknown.", "",
        lambda allocation: {(): allocation.gpus}),
    ("trimtab_gpu_pool_missing_gpus", "The GPUs that a GPU pool lacks for its models' needs.", "",
        lambda allocation: {(): None if allocation.gpus is None else allocation.missing_gpus}),
    ("trimtab_gpu_pool_held_gpus", "The GPUs of a model's pods. An empty policy stands for other users of the quota.",
        "policy", _held_gpus),
    ("trimtab_gpu_pool_replicas", "A model's replicas in its GPU pool: minimum, needed, wanted and granted.",
        "policy of", _replicas),
)
"""Each metric's name, help text, extra label names, and the function that computes its values."""
# fmt: on
