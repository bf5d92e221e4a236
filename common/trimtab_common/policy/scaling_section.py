"""The section `spec.scaling`: its fields, its schedules, and the bounds that follow from them."""

from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, PrivateAttr, model_validator

from trimtab_common.policy.base import (
    DNS_NAME,
    Section,
    WithDefaults,
)
from trimtab_common.policy.calendar import (
    CALENDAR_DATE,
    TIME_OF_DAY,
    WEEKDAYS,
    Window,
    schedule_windows,
    validate_date,
    validate_timezone,
)
from trimtab_common.policy.gpu_pool import GpuPoolMembership
from trimtab_common.policy.quantity import Duration, Interval, at_most
from trimtab_common.policy.scaling import (
    CpuTarget,
    MemoryTarget,
    NumberOrRange,
    ReplicaRange,
    Replicas,
    RequestsTarget,
    ScaleTarget,
    Steps,
    ZeroOrMore,
)
from trimtab_common.scaler_kinds import HPA, KINDS, ScalerKind

TimeOfDay = Annotated[str, Field(pattern=TIME_OF_DAY)]


@dataclass(frozen=True, slots=True)
class Bound:
    """The range, in replicas, within which an HPA's minReplicas or maxReplicas may be adjusted."""

    floor: int
    ceiling: int


class Schedule(Section):
    """A recurring or dated time window with a higher minReplicas."""

    name: Annotated[str, Field(pattern=DNS_NAME)] = Field(
        description="Name shown in decision reasons; unique within the policy."
    )
    days: Annotated[list[Literal["mon", "tue", "wed", "thu", "fri", "sat", "sun"]], Field(min_length=1)] | None = Field(
        None, description="Weekdays on which the window opens. Default: all, or none if `dates` is set."
    )
    dates: Annotated[
        list[Annotated[str, Field(pattern=CALENDAR_DATE), AfterValidator(validate_date)]], Field(min_length=1)
    ] = Field(default_factory=list, description="Dates on which the window opens, such as 2026-12-24.")
    from_: TimeOfDay = Field(alias="from", description="Local start time, such as 08:00.")
    to: TimeOfDay = Field(description="Local end time. If it is before `from`, the window ends on the next day.")
    timezone: Annotated[str, AfterValidator(validate_timezone)] = Field(description="IANA name, such as Europe/Berlin.")
    minReplicas: Replicas = Field(description="Lower bound on minReplicas during the window.")

    @property
    def weekdays(self) -> tuple[str, ...]:
        """The weekdays on which the window opens: `days`, else none if `dates` are set, else all."""
        if self.days is not None:
            return tuple(self.days)
        return () if self.dates else WEEKDAYS

    def windows(self, since: float, until: float) -> tuple[Window, ...]:
        """Return this schedule's occurrences that overlap `since`..`until`, in Unix time."""
        return schedule_windows(
            days=self.weekdays,
            dates=self.dates,
            start=self.from_,
            end=self.to,
            timezone=self.timezone,
            since=since,
            until=until,
        )

    @model_validator(mode="after")
    def _check_not_empty(self) -> Schedule:
        """Reject a window whose `from` equals its `to`."""
        if self.from_ == self.to:
            raise ValueError(f"from and to are both {self.to}; a whole day is from 00:00 to 24:00")
        return self


class Demand(Section):
    """Demand-based scaling of minReplicas. It has no options."""


class Scaling(Section):
    """A workload's autoscaler, and the limits within which Trimtab may adjust it."""

    scaleTargetRef: ScaleTarget = Field(
        description="The workload to scale. Trimtab manages its HPA, or creates one named after the workload."
    )
    minReplicas: ZeroOrMore = Field(
        2,
        description="Baseline minReplicas. Schedules, demand and overload raise it, "
        "up to maxReplicas or the range's `to`. "
        "0 needs idleAfter, and means 1 while the service is in use. If omitted, an existing HPA's own minimum is "
        "the baseline. That is raised only if the policy states a latency target or a `backlog`, and omits `demand`.",
    )
    maxReplicas: NumberOrRange = Field(
        10,
        description="Maximum replicas. With a range, maxReplicas is raised within it as the load requires. If "
        "omitted, an existing HPA keeps its own. A new HPA gets 10, or the highest minimum if that is "
        "more.",
    )
    cpu: CpuTarget | None = Field(
        default_factory=CpuTarget,
        description="CPU target. Applied to an existing HPA only if it has a CPU metric; null omits the metric. "
        "With `demand`, a new HPA gets the default only if its pods request CPU and no GPU. "
        "It never does with `tei`, most LLM presets, or no `signals`.",
    )
    memory: MemoryTarget | None = Field(
        default_factory=MemoryTarget,
        description="Memory target. Applied to an existing HPA only if it has a memory metric; null omits the metric. "
        "With `demand`, a new HPA has none by default.",
    )
    requests: RequestsTarget | None = Field(
        None,
        description="Lets Trimtab tune the target of an HPA metric or KEDA trigger that sums running requests.",
    )
    steps: Annotated[Steps, WithDefaults] = Field(
        default_factory=Steps,
        description="Rate limits for changes to the bounds. With `admission` and no `steps`, a step is 4 replicas "
        "or 50 % every 15 s.",
    )
    schedules: list[Schedule] = Field(default_factory=list, description="Time windows with a higher minReplicas.")
    warmUp: Annotated[Duration, AfterValidator(at_most(6 * 3600.0))] | None = Field(
        None,
        description="Startup time of a replica; minReplicas is raised this far ahead. Default: learned from the "
        "pods. At most 6h.",
    )
    idleAfter: Annotated[Interval, AfterValidator(at_most(30 * 86400.0))] | None = Field(
        None,
        description="Scale to zero after this long without requests, and up again on the next one. Default: "
        "never. At most 30d.",
    )
    demand: Demand | None = Field(
        None,
        description=(
            "Makes minReplicas follow demand. It is the default with a latency target or a `backlog`, and "
            "for LLM presets. With null, only an SLO violation or a backlog raises it."
        ),
    )
    gpuPool: GpuPoolMembership | None = Field(
        None, description="Share a GpuPool's GPUs with other models. `gpuPool: NAME` is short for `{name: NAME}`."
    )

    _has_objective: bool = PrivateAttr(False)

    def with_objective(self, *, is_stated: bool) -> Scaling:
        """Return the section for a policy that states, or does not state, what the replicas are to achieve."""
        scaling = self.model_copy()
        scaling._has_objective = is_stated  # noqa: SLF001 - its own copy
        return scaling

    @property
    def inherits_minimum(self) -> bool:
        """Whether an existing HPA's own minimum stands in for `minReplicas`, so that load raises it.

        A ScaledObject is left alone, since its triggers can read `trimtab_desired_replicas` instead.
        """
        is_omitted = self.model_fields_set.isdisjoint(("minReplicas", "demand"))
        return self._has_objective and is_omitted and self.scaler == HPA

    @property
    def manages_minimum(self) -> bool:
        """Whether Trimtab may move the minimum of an existing autoscaler."""
        return "minReplicas" in self.model_fields_set or self.inherits_minimum

    @property
    def scaler(self) -> ScalerKind:
        """The kind of autoscaler whose bounds are adjusted, such as an HPA or a ScaledObject."""
        return KINDS.get(self.scaleTargetRef.kind, HPA)

    @property
    def named_fields(self) -> frozenset[str]:
        """Return the fields that the policy sets explicitly, other than to null."""
        return frozenset(name for name in self.model_fields_set if getattr(self, name) is not None)

    @property
    def handed_over(self) -> frozenset[str]:
        """Return the fields that Trimtab may move on an existing autoscaler. A GPU pool acts through maxReplicas."""
        fields = self.named_fields | {"minReplicas"} if self.inherits_minimum else self.named_fields
        return fields | {"maxReplicas"} if self.gpuPool else fields

    @property
    def min(self) -> Bound:
        """The range in which minReplicas may be adjusted. A plain number may be raised up to maxReplicas."""
        if isinstance(self.minReplicas, ReplicaRange):
            return Bound(self.minReplicas.from_, self.minReplicas.to)
        least = max(self.minReplicas, 1)  # scale to zero bypasses the HPA, whose minimum is 1
        return Bound(least, max(least, self.max.ceiling))

    @property
    def max(self) -> Bound:
        """The range in which maxReplicas may be adjusted. A plain number is fixed; the default covers every minimum."""
        if isinstance(self.maxReplicas, ReplicaRange):
            return Bound(self.maxReplicas.from_, self.maxReplicas.to)
        most = self.maxReplicas
        if "maxReplicas" not in self.model_fields_set:
            least = self.minReplicas.to if isinstance(self.minReplicas, ReplicaRange) else self.minReplicas
            most = max(most, least, *(schedule.minReplicas for schedule in self.schedules))
        return Bound(most, most)

    @model_validator(mode="after")
    def _ordered(self) -> Scaling:
        """Reject minimums above maxReplicas, schedules above the minReplicas range, and duplicate schedule names."""
        min_range = self.min
        max_range = self.max
        if min_range.floor > max_range.floor:
            raise ValueError(f"minReplicas {min_range.floor} is above maxReplicas {max_range.floor}")
        if min_range.ceiling > max_range.ceiling:
            raise ValueError(f"minReplicas may go to {min_range.ceiling}, above maxReplicas {max_range.ceiling}")
        for index, schedule in enumerate(self.schedules):
            if schedule.minReplicas > min_range.ceiling:
                raise ValueError(
                    f"schedule {schedule.name} asks for minReplicas {schedule.minReplicas}, "
                    f"but it may only be raised to {min_range.ceiling}"
                )
            if schedule.name in {other.name for other in self.schedules[:index]}:
                raise ValueError(f"two schedules are named {schedule.name}")
        return self

    @model_validator(mode="after")
    def _check_scale_to_zero(self) -> Scaling:
        """Require `minReplicas: 0` and `idleAfter` to be consistent, and an autoscaler that supports scale to zero."""
        if self.minReplicas == 0 and self.idleAfter is None:
            raise ValueError("minReplicas 0 needs idleAfter, the time without requests, such as `idleAfter: 30m`")
        if self.idleAfter is not None and not self.scaler.sleeps:
            raise ValueError(f"idleAfter needs an HPA or KEDA's ScaledObject: a {self.scaler.word} wakes nothing")
        if self.minReplicas != 0 and "minReplicas" in self.model_fields_set and self.idleAfter is not None:
            raise ValueError(
                f"idleAfter scales to 0, and minReplicas forbids less than {self.min.floor}: write `minReplicas: 0`, "
                "or leave out one"
            )
        return self

    @model_validator(mode="after")
    def _check_resource_targets(self) -> Scaling:
        """Reject `cpu` and `memory` targets for any autoscaler other than a plain HPA."""
        if self.scaler != HPA and any(getattr(self, name) for name in {"cpu", "memory"} & self.model_fields_set):
            raise ValueError(
                f"a {self.scaler.word} has its targets in its {self.scaler.metrics}, which Trimtab does not manage: "
                "leave out cpu and memory"
            )
        return self

    @model_validator(mode="after")
    def _check_min_is_managed(self) -> Scaling:
        """Require an explicit minReplicas with `schedules` or `demand`; they raise a stated baseline."""
        raises = "schedules" if self.schedules else "demand" if self.demand is not None else None
        if raises is not None and "minReplicas" not in self.model_fields_set:
            raise ValueError(f"{raises} can only raise a minReplicas that is given: add it, such as `minReplicas: 2`")
        return self
