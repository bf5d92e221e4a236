"""A plan: what will change, and why. `trimtab plan`, the journal and Events all print it."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from dataclasses import field as field_
from enum import StrEnum
from typing import Any, Protocol

from trimtab.contract import GatewaySettings
from trimtab_common.signals import LATENCY
from trimtab_controller.model.gpu_pool import GpuAllocation
from trimtab_controller.model.objective import Objective
from trimtab_controller.model.reason import Code, Reason, to_json_types
from trimtab_controller.model.sleep_state import SleepRecord
from trimtab_controller.model.snapshot import HpaSpec

_NO_REASON = Code.NotReady()


class Actuator(StrEnum):
    """The component that applies a part of a plan."""

    PUBLISH = "publish"
    HPA = "hpa"


class EndpointState(StrEnum):
    """An endpoint's state in the ranking."""

    SERVING = "serving"
    WARMING = "warming"
    STALE = "stale"
    EJECTED = "ejected"
    DOWN = "down"


@dataclass(frozen=True, slots=True)
class RankedEndpoint:
    """One row of the ranking, in seconds and ratios, with None for unknown values. A ranking's weights sum to 1."""

    endpoint: str
    instance: str
    rank: int
    weight: float
    state: EndpointState
    age: float | None = None
    latency: float | None = None
    cpu: float | None = None
    memory: float | None = None
    why: Reason = _NO_REASON
    cache_tokens: int | None = None
    serving_since: float | None = None
    engines: int | None = None


@dataclass(frozen=True, slots=True)
class Overload:
    """Sustained demand that no actuator can relieve any further.

    Args:
        retry_after_seconds: how long the waiting requests will take to be served, if known.
    """

    reason: Reason
    retry_after_seconds: float | None


@dataclass(frozen=True, slots=True)
class Publish:
    """One atomic update of a policy's ranking, weights and limit in Redis.

    Args:
        endpoints: None if the policy has no `routing`, or the published ranking must stay.
        limit: None if the policy has no `concurrency`, or the limit cannot be determined.
        limit_carried: the current limit is only renewed, not written. A limit of 0 is left to expire.
        default_limit: what the queue named `queue` falls back to when the limit expires.
        overload: tells producers to back off.
        clears_wake_request: whether to delete `Keys.wanted`, which this ranking answers.
    """

    endpoints: tuple[RankedEndpoint, ...] | None
    limit: int | None
    panic: bool
    valid_for_seconds: float
    limit_carried: bool = False
    default_limit: int | None = None
    queue: str | None = None
    overload: Overload | None = None
    asleep: bool = False
    """Whether clients should wait for a server to start. The ranking is then empty."""
    wake_seconds: float | None = None
    utilisation: float | None = None
    """The instances' mean utilisation, if they report it."""
    settings: GatewaySettings = field_(default_factory=GatewaySettings)
    amends_ranking: bool = False
    """Whether the published ranking keeps its rows, but gets this publish's models, admission settings and limit."""
    dropped: tuple[str, ...] = ()
    """The instances whose rows an amended ranking loses, because they are gone or take no requests."""
    clears_wake_request: bool = False
    startup_seconds: float | None = None
    """The expected cold start time. Unlike `wake_seconds`, it is also set while the service runs."""
    loading: bool = False
    """Whether a pod has a node and is still starting."""


@dataclass(frozen=True, slots=True)
class HpaWrite:
    """One write of an HPA: create when `before` is None, else from `before` to `after`.

    Args:
        overrides_holder: the write raises bounds that are too low, so it is made even if another manager owns them.
    """

    namespace: str
    name: str
    before: HpaSpec | None
    after: HpaSpec
    reason: str
    overrides_holder: bool = False


@dataclass(frozen=True, slots=True)
class BoundsGuard:
    """The bounds to restore if another manager lowers them too far.

    Args:
        min_replicas: the value to restore when minReplicas falls below `required_min`.
        max_replicas: the value to restore when maxReplicas falls below `required_max`.
    """

    min_replicas: int
    required_min: int
    max_replicas: int
    required_max: int


@dataclass(frozen=True, slots=True)
class ScaleWrite:
    """One write of a workload's replica count. One to zero or back also writes the sleep annotations on its HPA.

    Args:
        hpa: the name of the workload's HPA.
        before: the observed count. If it equals `after`, only the annotations are corrected.
        record: the sleep that this write begins or ends; None to take it from the HPA.
        is_undone: whether someone reverted the sleep at once, which deserves a warning.
    """

    namespace: str
    hpa: str
    before: int
    after: int
    reason: str
    record: SleepRecord | None = None
    is_undone: bool = False


@dataclass(frozen=True, slots=True)
class Change:
    """One value that changes, with its reason. None stands for no value."""

    field: str
    before: float | str | None
    after: float | str | None
    reason: Reason
    asked: int | None = field_(default=None, compare=False)
    """The value that was proposed before the guards; None unless it is an integer."""
    actuator: Actuator = field_(default=Actuator.PUBLISH, compare=False)


@dataclass(frozen=True, slots=True)
class Hold:
    """A value that stays although a change was proposed, with the reason."""

    field: str
    reason: Reason
    asked: int | None = field_(default=None, compare=False)
    """The value that was proposed; None unless it is an integer."""
    actuator: Actuator = field_(default=Actuator.PUBLISH, compare=False)


@dataclass(frozen=True, slots=True)
class AdmissionLevel:
    """The requests at the gateways now, and the SLO violations there during the last minute; None if unknown.

    Args:
        late_rps: the admitted requests per second that missed the SLO only because of their wait.
        violation_ratio: the share of the requests that were refused or late.
        low_priority_waiting: like `low_priority_in_flight`, requests that are in none of the other figures.
    """

    waiting: int
    in_flight: int
    refused_rps: float | None = None
    late_rps: float | None = None
    violation_ratio: float | None = None
    low_priority_waiting: int = 0
    low_priority_in_flight: int = 0

    def __str__(self) -> str:
        """Summarize the figures in one line."""
        if not self.low_priority_waiting and not self.low_priority_in_flight:
            return self._describe_demand()
        low_priority = f"{self.low_priority_waiting} waiting, {self.low_priority_in_flight} in flight"
        return f"{self._describe_demand()}; low priority, not counted as demand: {low_priority}"

    def _describe_demand(self) -> str:
        """Summarize the figures of the requests that do not have low priority."""
        gauges = f"{self.waiting} waiting, {self.in_flight} in flight"
        if self.violation_ratio is None:
            return f"{gauges}; refusals are not known yet"
        rates = f"{self.refused_rps:.3g}/s refused, {self.late_rps:.3g}/s late"
        return f"{gauges}; {rates} ({self.violation_ratio:.1%} of the requests)"


@dataclass(frozen=True, slots=True)
class ServiceLevel:
    """The fleet's latency and errors against the SLO.

    Args:
        latency: seconds at the SLO's quantile, weighted by request rate; None while idle. With token targets, it is
            the control signal of `InstanceMetrics.quantile`, not a measurement; report `objectives` instead.
        errors: the error ratio, weighted in the same way.
        slow: set if the latency violates the SLO.
        failing: set if the error ratio violates the SLO.
        missing: descriptions of missing data, which forbids lowering anything.
        admission: the gateways' figures, for a policy with `admission`.
        shedding: set if the gateways refuse or delay more requests than the SLO allows.
        objectives: each target of the SLO with the clients' verdict, which is for reports. The fields above may leave
            out slow servers and waits, and steer the decisions.
        is_busy: whether requests run or have finished recently, even if their latency is not measured.
    """

    latency: float | None
    errors: float | None
    slow: Reason | None
    failing: Reason | None
    missing: tuple[str, ...]
    admission: AdmissionLevel | None = None
    shedding: Reason | None = None
    objectives: tuple[Objective, ...] = ()
    is_busy: bool = False


class Measured(Protocol):
    """One instance's fresh metrics; None where it has no sample."""

    errors: float | None
    in_flight: float | None


@dataclass(frozen=True, slots=True)
class Breakdown:
    """The steps from capacities to weights, each as a mapping by instance, so that no unread row is built.

    Args:
        measured: this tick's metrics.
        capacity: requests/s, after the penalty for errors.
        slow_start: the factor of each instance in slow start.
        aims: capacity times the memory and slow-start factors.
        by_capacity: `aims`, normalized to sum to 1.
        by_backlog: those shares after the adjustment for backlogs.
        floor: the lowest allowed weight.
        most: the highest allowed weight.
        before: the previous weights.
        weight: the new weights.
        is_relative: whether `capacity` is a share of a healthy server's instead, as it is for LLMs.
        busy_share: the utilisation that the penalty for errors is relative to.
    """

    measured: Mapping[str, Measured]
    capacity: Mapping[str, float]
    slow_start: Mapping[str, float]
    aims: Mapping[str, float]
    by_capacity: Mapping[str, float]
    by_backlog: Mapping[str, float]
    floor: float
    most: float
    before: Mapping[str, float]
    weight: Mapping[str, float]
    is_relative: bool
    busy_share: Mapping[str, float]

    def of(self, name: str) -> dict[str, float | None]:
        """Return the steps that led to one instance's weight, in order, with None where a step does not apply."""
        if name not in self.capacity:
            return {"before": self.before.get(name), "weight": self.weight.get(name, 0.0)}
        m, capacity, ramp = self.measured.get(name), self.capacity[name], self.slow_start.get(name, 1.0)
        errors = None if m is None else m.errors
        full = self.busy_share.get(name)
        errors_factor = None if errors is None or not full else (1.0 - errors) * full / (full + errors)
        unreduced = capacity * ramp
        return {
            **({"capacity": None, "speed": capacity} if self.is_relative else {"capacity": capacity}),
            "errors": errors,
            "errors_factor": errors_factor,
            "memory_factor": self.aims[name] / unreduced if unreduced > 0.0 else None,
            "slow_start_factor": self.slow_start.get(name),
            "share_by_capacity": self.by_capacity.get(name),
            "in_flight": None if m is None else m.in_flight,
            "share_by_backlog": self.by_backlog.get(name),
            "floor": self.floor,
            "most": self.most,
            "before": self.before.get(name),
            "weight": self.weight.get(name, 0.0),
        }


@dataclass(frozen=True, slots=True)
class ReplicaCapacity:
    """The requests per second that one replica is planned to serve.

    Args:
        is_measured: False if `rps` is only a lower bound, because no replica has been seen near saturation.
    """

    rps: float
    is_measured: bool
    unit: str = "requests/s"

    def __str__(self) -> str:
        """State the figure, and whether it is measured or only a lower bound."""
        rps = f"{float(f'{self.rps:.3g}'):g}"  # three digits, without an exponent
        if self.is_measured:
            return f"{rps} {self.unit} (measured)"
        return f"at least {rps} {self.unit} (a lower bound: no replica has been seen near saturation)"


@dataclass(frozen=True, slots=True)
class BacklogTerms:
    """The planned work per second, split so that a summary does not show a backlog as a margin.

    Args:
        waiting: the backlog, in requests.
        draining: the work per second that would clear it in time.
    """

    waiting: int
    arriving: float
    draining: float
    planned: float


@dataclass(frozen=True, slots=True)
class DemandCalculation:
    """How the demand becomes replicas: `arriving * margin / capacity`, rounded up.

    Args:
        unit: of work: `tokens/s`, which are output tokens plus weighted uncached input tokens, `requests/s`, or
            for workers `tasks/s`.
        arriving: the work that arrives now. While none does, it is the recent peak.
        margin: the factor for the recent peak, the trend, the backlog and the reserve.
        capacity: the work that one replica sustains within the SLO.
        replicas: the result, before the policy's bounds, the other floors and the scale-down delay.
        backlog: for the summary, whose margin excludes it.
    """

    unit: str
    arriving: float
    margin: float
    capacity: float
    replicas: int
    backlog: BacklogTerms | None = field(default=None, kw_only=True)

    def __str__(self) -> str:
        """State the calculation in one line."""
        noun = "replica" if self.replicas == 1 else "replicas"
        work, margin = self._describe_work()
        capacity = f"{format_rounded(self.capacity)} {self.unit} per replica"
        return f"{work} x {margin:.2f} margin / {capacity} = {self.replicas} {noun}"

    def _describe_work(self) -> tuple[str, float]:
        """Return the arrivals and any backlog as text, and the margin on top of both."""
        terms = self.backlog
        # The plan may drain more slowly: it starts no more replicas than the open requests can fill.
        draining = min(terms.draining, terms.planned - terms.arriving) if terms and terms.waiting else 0.0
        if terms is None or draining <= 0.0:
            return f"{format_rounded(self.arriving)} {self.unit} arriving", self.margin
        arriving = f"{format_rounded(terms.arriving)} {self.unit} arriving"
        backlog = f"{format_rounded(draining)} {self.unit} to clear {terms.waiting:,} waiting"
        return f"({arriving} + {backlog})", terms.planned / (terms.arriving + draining)


@dataclass(frozen=True, slots=True)
class SlotCalculation(DemandCalculation):
    """The same for servers with slots, whose capacity is `slots / request_seconds`. The margin includes rounding."""

    request_seconds: float
    slots: float
    waiting: int

    def __str__(self) -> str:
        """State the calculation in one line."""
        noun = "replica" if self.replicas == 1 else "replicas"
        slots = f"{format_rounded(self.slots)} {'slot' if self.slots == 1 else 'slots'} per replica"
        each = f"{format_rounded(self.request_seconds)} s each"
        if self.waiting and not self.arriving:
            return f"{self.waiting} waiting x {each}, with {slots} = {self.replicas} {noun}"
        work, margin = self._describe_work()
        return f"{work} x {each} x {margin:.2f} margin / {slots} = {self.replicas} {noun}"


@dataclass(frozen=True, slots=True)
class SurgeCalculation(DemandCalculation):
    """The same for a surge. The capacity is what a full replica finishes, and the margin drains the backlog.

    Args:
        latency_slope: the seconds by which the latency of the full replicas grows in a second.
    """

    latency_slope: float

    def __str__(self) -> str:
        """State the calculation in one line."""
        trend = "grows" if self.latency_slope >= 0.0 else "falls"
        slope = f"the latency of the full replicas {trend} by {abs(self.latency_slope):.2f} s each second"
        return f"{slope}, which shows {DemandCalculation.__str__(self)}"


def format_rounded(value: float) -> str:
    """Format a number with three significant digits and no exponent."""
    return f"{float(f'{value:.3g}'):,.10g}"


@dataclass(frozen=True, slots=True)
class ReplicaNeed:
    """What a member of a GPU pool asks for, regardless of its current grant. The counts are replicas.

    Args:
        minimum: what its policy guarantees while it is awake.
        load: how many the forecast load, a schedule or a backlog fills, as a fraction.
        peak_load: the same for the highest arrival rate of the last minutes.
        wanted: the same with margins and reserves, or what the autoscaler's own metrics ask for.
        why_not_lower: set if no replica may be taken away.
        obstacle: set if its autoscaler must not be changed.
        overload: what to tell clients if it gets no more replicas.
        may_sleep: whether it would scale to zero now for a member that waits.
    """

    minimum: int
    ceiling: int
    load: float
    peak_load: float
    scheduled: int
    wanted: int
    why_not_lower: Reason | None = None
    obstacle: Reason | None = None
    overload: Overload | None = None
    may_sleep: bool = False


@dataclass(frozen=True, slots=True)
class Plan:
    """What one tick intends for one policy.

    Args:
        changes: every value that changes, after the guards.
        holds: every blocked change, with its reason.
        overload: set if sustained demand cannot be relieved.
        hpa_seen: the HPA's fingerprint to store; None if it is stored already.
    """

    policy: str
    at: float
    publish: Publish | None = None
    hpa: HpaWrite | None = None
    changes: tuple[Change, ...] = ()
    holds: tuple[Hold, ...] = ()
    breakdown: Breakdown | None = None
    """How each weight was computed; None if no weights were."""
    overload: Overload | None = None
    hpa_seen: str | None = None
    hpa_name: str = ""
    """The HPA that the policy steers, or would create; empty without `scaling`."""
    desired_replicas: int | None = None
    """The replicas that schedules and demand need now, within the policy's range; None if that is unknown."""
    level: ServiceLevel | None = None
    """The fleet's latency and errors against the SLO."""
    scale: ScaleWrite | None = None
    guard: BoundsGuard | None = None
    """What to protect until the next tick; None while Trimtab does not steer the HPA."""
    capacity: ReplicaCapacity | None = None
    """What one replica is planned to serve; None without `scaling`, or while nothing is known about it."""
    demand: DemandCalculation | None = None
    """How the demand becomes replicas; None whenever `capacity` is."""
    gpu_pool: GpuAllocation | None = None
    """How the policy's GPU pool is divided; None unless it is a member."""
    need: ReplicaNeed | None = None
    """What the policy asks of its GPU pool; None unless it is a member."""
    resize: ScaleWrite | None = None
    """Lowers a running workload's replicas, after `hpa` is written. `scale` is for sleeping and waking."""
    limit_trial: str = ""
    """What the last trial of the concurrency limit showed; empty if there has been none."""
    unwritten: tuple[Change, ...] = ()
    """The changes that became holds because their write failed or was refused."""

    def as_dict(self) -> dict[str, Any]:
        """Convert the plan to plain JSON types for `-o json`, without its internal fields."""
        shown: dict[str, Any] = to_json_types(replace(self, breakdown=None))
        del shown["breakdown"], shown["guard"], shown["need"], shown["unwritten"]
        if self.level is not None and self.level.objectives:
            measured = {objective.name: objective.measured for objective in self.level.objectives}
            if measured.keys() & {"ttft", "itl"}:  # the control signal is not a latency that anyone has seen
                shown["level"]["latency"] = measured.get(LATENCY)
        return shown

    def sentence(self, *, applied: bool = True) -> str:
        """Summarize the plan in one line for the log. Without `applied`, changes read "would change"."""
        would = "" if applied else "would change "
        parts = [
            f"{would}{c.field} {_format_value(c.before)} -> {_format_value(c.after)} ({c.reason})" for c in self.changes
        ]
        parts += [f"held {h.field} ({h.reason})" for h in self.holds]
        parts += [] if self.overload is None else [f"overloaded ({self.overload.reason})"]
        return "; ".join(parts) or "no change"


def _format_value(value: float | str | None) -> str:
    """Format a changed value for the log, with three significant digits for a float."""
    if value is None:
        return "none"
    return f"{value:.3g}" if isinstance(value, float) else str(value)
