"""The policy schema. Field descriptions and class docstrings are published in the JSON Schema, for editors."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, Field, PrivateAttr, model_validator

from trimtab.contract import DEFAULT_COMBINE_LIMIT, MAX_COMBINE_LIMIT, MAX_ENGINES, MAX_PREFILL_MIN_BYTES
from trimtab_common.policy.assumed_slo import assume_llm_targets, assume_task_target
from trimtab_common.policy.base import (
    DNS_NAME,
    QUEUE_NAME,
    Backlog,
    Instances,
    Output,
    PositiveDuration,
    Section,
    Slo,
    WithDefaults,
)
from trimtab_common.policy.gpu_pool import GpuPool
from trimtab_common.policy.presets import load_preset, preset_names
from trimtab_common.policy.quantity import Duration, Interval, Ratio, TokenCount, at_most
from trimtab_common.policy.roles import FOREIGN_SIGNALS, Role
from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.policy.signals import Signals
from trimtab_common.scaler_kinds import HPA
from trimtab_common.signals import LATENCY, SIGNALS_BY_OBJECTIVE, TOTAL_SIGNALS, Signal

DNS_LABEL = r"^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$"

ModelName = Annotated[str, Field(min_length=1, max_length=256)]


class Mode(StrEnum):
    """Whether the controller applies its decisions or only reports them."""

    ENFORCE = "enforce"
    OBSERVE = "observe"


class Metadata(Section):
    """Which service this policy is for. `namespace/name` names its Redis keys."""

    name: Annotated[str, Field(pattern=DNS_NAME)] = Field(description="Name of the policy, unique in its namespace.")
    namespace: Annotated[str, Field(pattern=DNS_LABEL)] = Field(
        "default", description="Namespace of the service, its workload and its HPA."
    )
    labels: dict[str, str | None] | None = Field(None, description="Ignored; for tools such as Helm and kustomize.")
    annotations: dict[str, str | None] | None = Field(None, description="Ignored, like labels.")


VALID_FOR_SECONDS = 900.0
"""Default TTL of the published weights and limit. It outlasts the five minutes that a pod needs to leave a lost
node.
"""


class Routing(Section):
    """Endpoint weights, published to Redis."""

    slowAbove: PositiveDuration | None = Field(
        None,
        description="Mean latency above which an instance counts as slow. Default: slo.latency; "
        "LLM servers are compared by their inter-token latency instead.",
    )
    ejectAfter: Duration = Field(
        30.0, description="How long an instance must be slow before it is ejected.", validate_default=False
    )
    floor: Ratio = Field(
        0.1,
        description="Minimum weight as a fraction of an equal share, so that every instance keeps being measured. "
        "Cache-aware routing ignores it.",
        validate_default=False,
    )
    maxShare: Ratio | None = Field(
        None,
        description="Maximum weight of one instance. Default: 3 / (instances + 2), three times any other's. "
        "Cache-aware routing ignores it.",
    )
    slowStart: Duration = Field(
        30.0,
        description="Time over which a new instance's weight ramps up from 10%. Cache-aware routing ignores it.",
        validate_default=False,
    )
    validFor: Interval = Field(
        VALID_FOR_SECONDS,
        description="How long the weights and limit stay valid if the controller stops; at least two intervals.",
        validate_default=False,
    )
    prefixAware: bool | None = Field(
        None,
        description="Route each request to a server that has its prompt's prefix cached. Default: on with LLM "
        "presets. `true` also marks any other server as an LLM. Set it for an LLM behind a proxy's "
        "preset, such as `istio`.",
    )
    models: Annotated[list[ModelName], Field(min_length=1, max_length=1000)] | None = Field(
        None, description="Model names that the gateway routes to this service. Default: those that its servers list."
    )
    dataParallelSize: Annotated[int, Field(ge=1, le=MAX_ENGINES)] | None = Field(
        None,
        description="Data-parallel ranks behind each server's address, which the gateway routes to separately. "
        "Default: read from the metrics of vLLM and SGLang. 1 turns routing by rank off.",
    )
    offloadedCacheTokens: TokenCount | None = Field(
        None,
        description="Size of each server's prefix cache in CPU memory or on disk, in tokens, for all its ranks "
        "together. At most 1000M.",
    )
    serverName: Annotated[str, Field(pattern=DNS_NAME)] | None = Field(
        None,
        description="DNS name that the gateway expects in the certificates of HTTPS servers given by IP address. "
        "The gateway reads it from --policies.",
    )
    prefill: Annotated[str, Field(pattern=DNS_NAME)] | None = Field(
        None,
        description="Name of the policy, in this namespace, whose servers prefill for these decode servers. It "
        "needs `routing` and `mode: enforce`.",
    )
    prefillMinBytes: Annotated[int, Field(ge=0, le=MAX_PREFILL_MIN_BYTES)] | None = Field(
        None, description="Uncached prompt size from which a request goes to a prefill server. Default: 2048."
    )
    prefillSidecar: bool = Field(
        False, description="Name the prefill server in a header for llm-d's sidecar, instead of calling it."
    )
    balancer: Literal["auto", "picker", "envoy"] | None = Field(
        None,
        description="Who chooses the servers in the gateway. `envoy` costs less, but has no cache-aware routing or "
        "admission control. `auto` uses Envoy while the picker is overloaded. Default: the gateway's --balancer.",
    )
    timeout: PositiveDuration | None = Field(
        None,
        description="How long a server may be silent, before or within its response, until the gateway ends an "
        "inference request or a job's attempt. Default: the gateway's --timeout.",
    )
    sticky: Literal["cookie", "address"] | None = Field(
        None, description="Keep each client of the gateway on one server, by a cookie or by its IP address."
    )
    combine: bool = Field(
        False,
        description="Send waiting embedding and prediction requests to a server as one list. It needs slots "
        "(`concurrency.perInstance`), and declares those routes safe to repeat. Test it with `trimtab compare "
        "--combine`.",
    )
    combineLimit: Annotated[int, Field(ge=2, le=MAX_COMBINE_LIMIT)] | None = Field(
        None, description=f"With `combine`: the most inputs in a combined call. Default: {DEFAULT_COMBINE_LIMIT}."
    )


MAX_WAIT_SECONDS = 3500.0
"""The longest wait at the gateway, which must answer before Envoy's timeout of an hour."""


class Admission(Section):
    """Admission control: while the fleet is full, the gateway holds requests, and refuses those that wait too long."""

    maxWait: Annotated[PositiveDuration, AfterValidator(at_most(MAX_WAIT_SECONDS))] | None = Field(
        None,
        description="How long a request may wait for admission; at most 3500s. Default: under overload, 60 % of "
        "the time that the SLO leaves for waiting.",
    )


class Jobs(Section):
    """Jobs over HTTP: the gateway stores requests, and runs them when the servers have room."""


MAX_LIMIT = 10_000_000
"""The highest concurrency limit. As the default of `concurrency.max`, it binds no real fleet."""


class Concurrency(Section):
    """The fleet-wide concurrency limit of the request queue and of admission control."""

    queue: Annotated[str, Field(min_length=1, max_length=200, pattern=QUEUE_NAME)] = Field(
        "model_requests", description="Name of Trimtab's own request queue. For a plain Redis list, use `backlog`."
    )
    perInstance: Annotated[int, Field(ge=1, le=10_000)] = Field(
        5,
        description="Requests in flight per ready instance. If you set this field, it also sets each server's "
        "slots: the predictions that the gateway sends to the server at once. The field sets no slots with `queue`, "
        "`output`, `adaptive`, a `min` above `perInstance` or `routing.balancer: envoy`, or without `routing`.",
    )
    min: Annotated[int, Field(ge=1, le=MAX_LIMIT)] = Field(1, description="Lower bound of the limit.")
    max: Annotated[int, Field(ge=1, le=MAX_LIMIT)] = Field(
        MAX_LIMIT,
        description="Upper bound of the limit. Default: the limit follows the ready instances, and `adaptive` "
        "raises it to at most 4 x perInstance x ready instances, or 200 if that is more.",
    )
    adaptive: bool = Field(
        False,
        description=(
            "Search between min and max for the lowest limit that gives the servers' full throughput. "
            "Otherwise it is at most perInstance x ready instances."
        ),
    )
    output: Output | None = Field(None, description="Also apply the limit to an existing BullMQ queue.")

    @property
    def may_exceed_per_instance(self) -> bool:
        """Whether the limit may give a server more than `perInstance`."""
        return self.adaptive or self.min > self.perInstance

    @model_validator(mode="before")
    @classmethod
    def _cap_per_instance(cls, given: Any) -> Any:
        """Lower `perInstance` to `max`, which bounds all instances together."""
        match given:
            case {"perInstance": int() as per_instance, "max": int() as max_limit} if per_instance > max_limit >= 1:
                return {**given, "perInstance": max_limit}
        return given

    @model_validator(mode="after")
    def _ordered(self) -> Concurrency:
        """Reject a `min` above `max`."""
        if self.min > self.max:
            raise ValueError(f"min {self.min} is above max {self.max}")
        return self


class Spec(Section):
    """What to observe and what to control. An omitted section is disabled."""

    interval: Interval = Field(
        15.0, description="Time between two evaluations of the policy. At least 1s.", validate_default=False
    )
    mode: Mode = Field(Mode.ENFORCE, description="`observe` decides and reports, and writes nothing.", strict=False)
    instances: Instances = Field(
        description="The service's instances, and how clients reach them. Optional for a `backlog` without "
        "`signals`, whose instances are the pods of `scaling.scaleTargetRef`."
    )
    signals: Signals = Field(
        default_factory=Signals.model_construct,
        description="The servers' metrics in Prometheus. If omitted, only the `backlog` or the gateway's "
        "measurements count. The gateway requires `routing`.",
    )
    slo: Annotated[Slo, WithDefaults] = Field(
        default_factory=Slo,
        description="The service level objective (SLO). For an LLM without a latency target, ttft 2s and itl 100ms "
        "are assumed, or latency 20s if neither is measured. For a `backlog` without `signals`, latency 1m is assumed.",
    )
    routing: Annotated[Routing | None, WithDefaults] = Field(
        None, description="Publish endpoint weights for load balancing. Disabled if omitted."
    )
    concurrency: Annotated[Concurrency | None, WithDefaults] = Field(
        None, description="Manage the request queue's concurrency limit. Disabled if omitted."
    )
    backlog: Backlog | None = Field(
        None, description="Scale for the tasks that wait in Redis or RabbitMQ. Disabled if omitted."
    )
    admission: Annotated[Admission | None, WithDefaults] = Field(
        None,
        description="Hold or refuse requests at the gateway while the fleet is full. Disabled if omitted. "
        "Requires `routing`, and unless the service is an LLM, `slo.latency` or `concurrency`.",
    )
    jobs: Annotated[Jobs | None, WithDefaults] = Field(
        None,
        description="Accept jobs at gateways that have --jobs, and scale for their backlog. Disabled if omitted. "
        "Requires `routing`.",
    )
    scaling: Annotated[Scaling | None, WithDefaults] = Field(
        None,
        description="Manage the workload's autoscaler. Disabled if omitted. An existing HPA supplies the bounds and "
        "targets that the policy omits; their defaults apply only to an HPA that Trimtab creates.",
    )
    _role: Role | None = PrivateAttr(None)
    _shares_series: bool = PrivateAttr(False)

    @property
    def role(self) -> Role | None:
        """The servers' role, which the loader derives from `routing.prefill`; None if they serve whole requests."""
        return self._role

    @property
    def shares_series(self) -> bool:
        """Whether the selector also matches the other role's series, so that only the pods tell the pools apart."""
        return self._shares_series

    @property
    def has_signals(self) -> bool:
        """Whether the policy names the servers' metrics. If not, it needs no Prometheus."""
        return "signals" in self.model_fields_set

    @property
    def has_backlog_without_signals(self) -> bool:
        """Whether the policy has a `backlog` whose workers report no metrics."""
        return self.backlog is not None and not self.has_signals

    @property
    def has_only_backlog(self) -> bool:
        """Whether the `backlog` is all that is known of the load, because neither metrics nor gateways show any."""
        return self.has_backlog_without_signals and self.routing is None

    @property
    def queues_at_gateways(self) -> bool:
        """Whether gateways hold requests while these servers are full."""
        return self.admission is not None or self._role is not None

    @property
    def stated_slots(self) -> int | None:
        """The predictions that gateways let each server run; None if `perInstance` only sizes a limit for workers."""
        rules = self.concurrency
        if rules is None or self.routing is None or self.routing.balancer == "envoy":
            return None
        is_for_workers = "queue" in rules.model_fields_set or rules.output is not None
        if "perInstance" not in rules.model_fields_set or is_for_workers or rules.may_exceed_per_instance:
            return None
        return rules.perInstance

    def with_role(self, role: Role, *, shares_series: bool) -> Spec:
        """Return the spec without the preset's signals and the targets that concern only the other role."""
        disabled = {str(signal): None for signal in FOREIGN_SIGNALS[role] if signal not in self.signals.custom()}
        spec = self.model_copy(update={"signals": self.signals.model_copy(update=disabled)} if self.has_signals else {})
        spec._role = role  # noqa: SLF001 - its own copy
        spec._shares_series = shares_series  # noqa: SLF001 - its own copy
        return spec.with_slo(self.slo)

    def with_slo(self, slo: Slo) -> Spec:
        """Return the spec with this SLO. A prefill server has no ITL, and an unmeasured target would block scale-in."""
        if self._role is Role.PREFILL and slo.itl is not None:
            stated = {name: getattr(slo, name) for name in slo.model_fields_set - {"itl"}}
            slo = assume_llm_targets(Slo.model_construct(**stated), self.measured_signals - {Signal.ITL})
        if self.scaling is None:
            return self.model_copy(update={"slo": slo})
        return self.model_copy(update={"slo": slo, "scaling": self._scaling_with_objective(slo)})

    def _scaling_with_objective(self, slo: Slo) -> Scaling | None:
        """Return the `scaling` section, which knows whether the other sections give it something to scale for."""
        return self.scaling and self.scaling.with_objective(
            is_stated=slo.sets_latency_target or self.backlog is not None
        )

    @property
    def combines_requests(self) -> bool:
        """Whether gateways send waiting requests to a server as one list."""
        return self.routing is not None and self.routing.combine

    @property
    def cpu_ignores_load(self) -> bool:
        """Whether the servers use CPU regardless of load, which makes CPU useless for scaling."""
        if self.combines_requests:  # batches form only while every server is busy
            return True
        if not self.has_signals:  # nothing says that it follows the load, and a GPU server's does not
            return True
        return self.signals.preset in preset_names() and load_preset(self.signals.preset).cpu_ignores_load

    @property
    def is_llm(self) -> bool:
        """Whether the servers generate text, according to the preset, the token signals, the SLO or `prefixAware`."""
        return self._has_llm_preset or self.is_prefix_aware or bool(self.slo.tokens) or self.signals.measures_tokens

    @property
    def is_prefix_aware(self) -> bool:
        """Whether clients should route each request by its prompt."""
        if self.routing is None:
            return False
        return self._has_llm_preset if self.routing.prefixAware is None else self.routing.prefixAware

    @property
    def _has_llm_preset(self) -> bool:
        """Whether the preset is that of a text-generating server."""
        return self.signals.preset in preset_names() and load_preset(self.signals.preset).llm

    @property
    def measured_signals(self) -> frozenset[Signal]:
        """The signals that have a query, from the preset or the policy, and are not disabled."""
        name = self.signals.preset
        from_preset = load_preset(name).queries if name in preset_names() else ()
        return frozenset({*from_preset, *self.signals.custom()}) - self.signals.disabled()

    @property
    def reads_socket_wait(self) -> bool:
        """Whether Prometheus' scrapes sample the wait before the servers' timers start.

        A server with a `queue` reports its own wait. An LLM's API process can be busy while its engine has room.
        """
        measured = self.measured_signals
        has_latency = not measured.isdisjoint(SIGNALS_BY_OBJECTIVE[LATENCY])
        is_excluded = self.is_llm or Signal.QUEUE in measured or Signal.SCRAPE_WAIT in self.signals.disabled()
        return has_latency and not is_excluded

    @property
    def follows_demand(self) -> bool:
        """Whether the policy asks for demand, or has it as the default, so that the signals for it are read."""
        return self.scaling is not None and (self.scaling.demand is not None or self.has_demand_by_default)

    @property
    def reads_totals(self) -> bool:
        """Whether `finished` and `latencySum` are read. They must count the same requests as `rate` and `latency`."""
        if self.is_llm or not self.follows_demand or not self.measured_signals >= {Signal.RATE, *TOTAL_SIGNALS}:
            return False
        if self.signals.custom().keys() >= TOTAL_SIGNALS:
            return True
        is_overridden = not self.signals.model_fields_set.isdisjoint({Signal.RATE, Signal.LATENCY, *TOTAL_SIGNALS})
        return not is_overridden and not self.combines_requests  # a server takes a batch for one request

    @property
    def has_demand_by_default(self) -> bool:
        """Whether demand is followed unless the policy turns it off: for a latency target, a backlog, or an LLM."""
        if self.backlog is not None and Signal.RATE in self.measured_signals:
            return True
        signals = self.measured_signals
        measures_target = bool(self.slo.tokens) or not signals.isdisjoint(SIGNALS_BY_OBJECTIVE[LATENCY])
        return self.cpu_ignores_load or (self.slo.sets_latency_target and measures_target and Signal.RATE in signals)

    @property
    def sleeps(self) -> bool:
        """Whether the service may scale to zero when idle."""
        return self.scaling is not None and self.scaling.idleAfter is not None

    @property
    def wakes_on_request(self) -> bool:
        """Whether clients may have to wake the service. Without a floor, its HPA may have `minReplicas: 0`."""
        scaling = self.scaling
        has_no_floor = scaling is not None and scaling.scaler == HPA and "minReplicas" not in scaling.model_fields_set
        return self.sleeps or (has_no_floor and self.routing is not None)

    @property
    def valid_for(self) -> float:
        """The TTL of the published weights and limit in Redis, in seconds; at least two intervals."""
        seconds = VALID_FOR_SECONDS if self.routing is None else self.routing.validFor
        return max(seconds, 2.0 * self.interval)  # or it would expire between two publishes

    @model_validator(mode="before")
    @classmethod
    def _default_endpoint_from_preset(cls, given: Any) -> Any:
        """Default `instances.endpoint` to the pod's IP address and the preset's port."""
        match given:
            case {"instances": dict() as instances, "signals": {"preset": str() as name}} if name in preset_names():
                if port := load_preset(name).port:
                    return {**given, "instances": {"endpoint": f"http://{{pod_ip}}:{port}", **instances}}
        return given

    @model_validator(mode="before")
    @classmethod
    def _default_instances_for_backlog(cls, given: Any) -> Any:
        """Let a backlog without signals omit `instances`: Kubernetes lists its pods, and no series is selected."""
        if isinstance(given, dict) and given.get("backlog") is not None and "signals" not in given:
            return {"instances": Instances.model_construct(selector={}), **given}
        return given

    @model_validator(mode="after")
    def _check_token_slos_have_queries(self) -> Spec:
        """Reject a TTFT or ITL target for which neither the preset nor the policy has a query."""
        name = self.signals.preset
        if name is not None and name not in preset_names():  # reported by another check
            return self
        for signal in self.slo.tokens.keys() - self.measured_signals:
            raise ValueError(
                f"slo.{signal} is given, but {f'the preset {name}' if name else 'the policy'} has no query for it: "
                f"add signals.{signal}: {{query: PromQL}}, or leave it out"
            )
        return self

    @model_validator(mode="after")
    def _assume_targets(self) -> Spec:
        """Give an LLM or a backlog without a latency target the assumed ones, for every reader of `slo`."""
        if self.is_llm:
            object.__setattr__(self, "slo", assume_llm_targets(self.slo, self.measured_signals))  # the model is frozen
        elif self.has_backlog_without_signals:
            object.__setattr__(self, "slo", assume_task_target(self.slo))
        return self

    @model_validator(mode="after")
    def _pass_objective_to_scaling(self) -> Spec:
        """Complete `scaling`, which the writers of the HPA get without the rest of the policy."""
        object.__setattr__(self, "scaling", self._scaling_with_objective(self.slo))  # the model is frozen
        return self


class LoadPolicy(Section):
    """One service's load policy."""

    apiVersion: Literal["trimtab/v1"] = Field(description="Version of this schema.")
    kind: Literal["LoadPolicy"] = Field(description="Always LoadPolicy.")
    metadata: Metadata = Field(description="Which service this policy is for.")
    spec: Spec = Field(description="What to observe and what to control.")
    _gpu_pool: GpuPool | None = PrivateAttr(None)
    _probe_rps: Mapping[str, float] | None = PrivateAttr(None)

    @property
    def probe_rps(self) -> Mapping[str, float]:
        """How often the kubelet requests each path of a server, once the controller has read the pods."""
        return self._probe_rps or {}

    def with_probes(self, probe_rps: Mapping[str, float]) -> LoadPolicy:
        """Return the policy for servers with these probes."""
        probed = self.model_copy()
        probed._probe_rps = probe_rps  # noqa: SLF001 - its own class
        return probed

    @property
    def gpu_pool(self) -> GpuPool | None:
        """The GPU pool that `scaling.gpuPool` names, once the loader has resolved it."""
        return self._gpu_pool

    def with_gpu_pool(self, pool: GpuPool) -> LoadPolicy:
        """Return the policy as a member of this GPU pool."""
        member = self.model_copy()
        member._gpu_pool = pool  # noqa: SLF001 - its own class
        return member

    @property
    def key(self) -> str:
        """The `namespace/name` that identifies this policy in logs, metrics and Redis keys."""
        return f"{self.metadata.namespace}/{self.metadata.name}"

    @property
    def prefill_key(self) -> str | None:
        """The key of the policy that `routing.prefill` names, if any."""
        routing = self.spec.routing
        return f"{self.metadata.namespace}/{routing.prefill}" if routing and routing.prefill else None

    def with_role(self, role: Role, *, shares_series: bool = False) -> LoadPolicy:
        """Return the policy as it applies to servers of this role."""
        return self.model_copy(update={"spec": self.spec.with_role(role, shares_series=shares_series)})

    def with_slo(self, slo: Slo) -> LoadPolicy:
        """Return the policy with this SLO."""
        return self.model_copy(update={"spec": self.spec.with_slo(slo)})
