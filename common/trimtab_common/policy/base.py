"""The base class of all policy sections, and the sections `instances`, `slo` and `concurrency.output`."""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, WithJsonSchema, model_validator

from trimtab_common.policy.address import validate_allowed_host, validate_broker_url, validate_endpoint_template
from trimtab_common.policy.quantity import RATIO_PATTERN, Duration, Ratio, at_least, quantile
from trimtab_common.signals import Signal

DNS_NAME = r"^[a-z0-9]([-a-z0-9.]{0,251}[a-z0-9])?$"
LABEL_NAME = r"^[a-zA-Z_][a-zA-Z0-9_]*$"
QUEUE_NAME = r"^[A-Za-z0-9_.:-]+$"


class Section(BaseModel):
    """The base of all policy sections: immutable, and strict about types and unknown fields."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


WithDefaults = BeforeValidator(lambda value: {} if value is None else value)
"""Treats a blank section (`routing:`) as present with its defaults, like `routing: {}`."""
LabelName = Annotated[str, Field(pattern=LABEL_NAME)]


class Instances(Section):
    """The series that belong to this service, and how clients reach its instances."""

    selector: Annotated[dict[LabelName, str], Field(min_length=1)] = Field(
        description="Labels and values that select the service's series in every query."
    )
    key: LabelName = Field("pod", description="The label that identifies an instance.")
    endpoint: Annotated[str, Field(min_length=1), AfterValidator(validate_endpoint_template)] = Field(
        "http://{pod_ip}:8000",
        description=(
            "Address template of an instance. Default: the pod's IP and the preset's port, or 8000. "
            "`{pod_ip}` comes from Kubernetes, or else from the `instance` label. Any other name in "
            "braces is a label."
        ),
    )
    allow: list[Annotated[str, AfterValidator(validate_allowed_host)]] = Field(
        default_factory=list,
        description=(
            "Networks (`10.0.0.0/8`) or DNS suffixes (`.models.svc`) to which clients may be routed. "
            "Default: the service's pods, or any host without Kubernetes."
        ),
    )


PositiveDuration = Annotated[Duration, AfterValidator(at_least(0.001))]
"""A duration above zero."""

Quantile = Annotated[
    float,
    Field(gt=0, lt=1),
    BeforeValidator(quantile),
    WithJsonSchema(
        {
            "anyOf": [
                {"type": "number", "exclusiveMinimum": 0, "exclusiveMaximum": 1},
                {"type": "string", "pattern": RATIO_PATTERN},
                {"type": "string", "pattern": r"^[pP][0-9]{2}(\.[0-9]+)?$"},
            ]
        }
    ),
]


class Slo(Section):
    """The service level objective (SLO): latency and error targets."""

    latency: PositiveDuration = Field(0.5, description="Target for the end-to-end latency.", validate_default=False)
    ttft: PositiveDuration | None = Field(
        None,
        description=(
            "Target for the time to first token. If this or `itl` is set, `latency` applies only if set explicitly."
        ),
    )
    itl: PositiveDuration | None = Field(None, description="Target for the inter-token latency.")
    quantile: Quantile = Field(0.95, description="Share of requests, or of tokens, that must meet the targets.")
    errors: Ratio = Field(0.01, description="Share of requests that may fail.", validate_default=False)

    @cached_property
    def tokens(self) -> Mapping[Signal, float]:
        """The stated or assumed TTFT and ITL targets in seconds, by signal."""
        promises = {Signal.TTFT: self.ttft, Signal.ITL: self.itl}
        return {signal: seconds for signal, seconds in promises.items() if seconds is not None}

    @property
    def latency_applies(self) -> bool:
        """Whether end-to-end latency is part of the SLO: always without token targets, otherwise only if set."""
        return not self.tokens or self.sets("latency")

    def sets(self, objective: str) -> bool:
        """Return whether the policy states this objective itself, instead of taking its default."""
        return objective in self.model_fields_set and getattr(self, objective) is not None

    @property
    def sets_latency_target(self) -> bool:
        """Whether the policy states a target for TTFT, ITL or end-to-end latency."""
        return self.sets("ttft") or self.sets("itl") or self.sets("latency")

    @property
    def assumes_token_targets(self) -> bool:
        """Whether the TTFT and ITL targets are those assumed for an LLM, rather than the policy's own."""
        return bool(self.tokens) and not self.sets_latency_target

    @property
    def max_error_ratio(self) -> float:
        """The error ratio above which the SLO is violated: `errors`, but at least the share that may be slow."""
        return max(self.errors, 1.0 - self.quantile)


class ExternalRedis(Section):
    """Where an existing queue is stored."""

    url: Annotated[str, AfterValidator(validate_broker_url)] | None = Field(
        None, description="The queue's Redis URL, without a password. Default: the controller's Redis."
    )
    urlFile: Annotated[str, Field(min_length=1)] | None = Field(
        None, description="File with the URL, for one that contains a password. Reread in each tick."
    )

    @model_validator(mode="after")
    def _check_single_url(self) -> Self:
        """Reject a section that sets both `url` and `urlFile`."""
        if self.url is not None and self.urlFile is not None:
            raise ValueError("give url or urlFile, not both")
        return self


type BacklogKind = Literal["celery", "rq", "dramatiq", "list"]

MAX_BACKLOG_NAMES = 20
"""The most queues in one `backlog`. Each costs its Redis a few commands in every tick."""
_KEY_PATTERN = r"^[^\x00-\x1f\x7f]+$"
_KEY_SCHEMA = {"type": "string", "minLength": 1, "maxLength": 200, "pattern": _KEY_PATTERN}
KeyText = Annotated[str, Field(min_length=1, max_length=200, pattern=_KEY_PATTERN)]
QueueNames = Annotated[
    list[KeyText],
    Field(min_length=1, max_length=MAX_BACKLOG_NAMES),
    BeforeValidator(lambda value: [value] if isinstance(value, str) else value),
    WithJsonSchema(
        {"anyOf": [_KEY_SCHEMA, {"type": "array", "items": _KEY_SCHEMA, "minItems": 1, "maxItems": MAX_BACKLOG_NAMES}]}
    ),
]
"""One name, or a list of names."""


class Backlog(ExternalRedis):
    """The queues in Redis from which the service's workers take their tasks. Trimtab only reads them."""

    celery: QueueNames | None = Field(None, description="One or more Celery queues, such as `celery`.")
    rq: QueueNames | None = Field(None, description="One or more RQ queues, such as `default`.")
    dramatiq: QueueNames | None = Field(None, description="One or more Dramatiq queues, such as `default`.")
    list: QueueNames | None = Field(None, description="The keys of one or more plain lists.")
    prefix: KeyText | None = Field(None, description="Celery's `global_keyprefix`, or Dramatiq's `namespace`.")

    @property
    def kind(self) -> BacklogKind:
        """The field that names the queues."""
        return next(iter(self._names_by_kind()))

    @property
    def names(self) -> tuple[str, ...]:
        """The queues' names, without repetitions."""
        return tuple(dict.fromkeys(self._names_by_kind()[self.kind]))

    def _names_by_kind(self) -> dict[BacklogKind, Sequence[str]]:
        """Return the fields that name queues."""
        fields: dict[BacklogKind, Sequence[str] | None] = {
            "celery": self.celery,
            "rq": self.rq,
            "dramatiq": self.dramatiq,
            "list": self.list,
        }
        return {kind: names for kind, names in fields.items() if names is not None}

    @model_validator(mode="after")
    def _check_single_kind(self) -> Self:
        """Reject a section that names no kind of queue or several, or has a prefix that would be ignored."""
        if len(self._names_by_kind()) != 1:
            raise ValueError("give exactly one of celery, rq, dramatiq and list, such as `celery: celery`")
        if self.prefix is not None and self.kind not in {"celery", "dramatiq"}:
            raise ValueError("prefix applies only to celery and dramatiq; otherwise give the whole key as `list`")
        return self


class Output(ExternalRedis):
    """An existing external queue to which the concurrency limit is also applied."""

    kind: Literal["bullmq"] = Field(description="The type of queue.")
    queue: Annotated[str, Field(min_length=1, max_length=200, pattern=QUEUE_NAME)] = Field(
        description="Name of the BullMQ queue."
    )
    prefix: Annotated[str, Field(min_length=1, max_length=200)] = Field(
        "bull", description="BullMQ's key prefix, including its braces in a Redis Cluster."
    )
