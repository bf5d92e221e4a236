"""One objective of an SLO, with its target and the value that was measured."""

from __future__ import annotations

from dataclasses import dataclass, field

from trimtab_common.signals import ERRORS, LATENCY, SIGNALS_BY_OBJECTIVE
from trimtab_controller.model.sample import fresh_signal_value
from trimtab_controller.model.snapshot import Instance

_LABELS = {"ttft": "TTFT", "itl": "ITL", LATENCY: "latency", ERRORS: "error rate"}
NO_LATENCY_TARGET = (
    "the policy has no latency target, and no query measures a latency; add signals.latency, and set slo.latency"
)


@dataclass(frozen=True, slots=True)
class Objective:
    """A target and the fleet's value for it, in seconds or, for `errors`, as a ratio.

    Args:
        name: its field in `spec.slo`.
        measured: None if it is unknown, or if there are no requests.
        statistic: what `measured` is: a quantile such as `p95`, or `mean`; empty for `errors`.
        is_default: whether the target applies without being stated in the policy.
        violated: whether the measured value is above the target; None if there is none.
    """

    name: str
    target: float
    measured: float | None = None
    statistic: str = ""
    is_default: bool = False
    violated: bool | None = field(init=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "violated", None if self.measured is None else self.measured > self.target)

    @property
    def label(self) -> str:
        """Return the name to display, such as `p95 TTFT`."""
        return f"{self.statistic} {_LABELS[self.name]}".lstrip()

    def __str__(self) -> str:
        """Compare the measured value with the target, as in `p95 TTFT 1.78 s, target 0.5 s: violated`."""
        target = f"{'default target' if self.is_default else 'target'} {self._format(self.target)}"
        if self.measured is None:
            return f"{self.label} unknown, {target}"
        return f"{self.label} {self._format(self.measured)}, {target}: {'violated' if self.violated else 'met'}"

    def _format(self, value: float) -> str:
        """Format a value with the objective's unit."""
        return f"{value:.2%}" if self.name == ERRORS else f"{value:.3g} s"


def objective_label(name: str) -> str:
    """Return an objective's name for messages, such as `TTFT`."""
    return _LABELS[name]


def measure_instance(instance: Instance, objective: str) -> float | None:
    """Return one instance's fresh value for an objective, or None if it has none."""
    for signal in SIGNALS_BY_OBJECTIVE[objective]:
        value = fresh_signal_value(instance.signals, signal)
        if value is not None:
            return value
    return None
