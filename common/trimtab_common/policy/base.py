"""The base class of all policy sections, and the sections `instances`, `slo` and `concurrency.output`."""

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, WithJsonSchema, model_validator

from trimtab_common.policy.address import (
    is_amqp_url,
    validate_allowed_host,
    validate_broker_url,
    validate_endpoint_template,
)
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


class ExternalBroker(Section):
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


type BacklogKind = Literal["celery", "rq", "dramatiq", "list", "queue"]

KINDS_BY_BROKER: Mapping[str, tuple[BacklogKind, ...]] = {
    "redis": ("celery", "rq", "dramatiq", "list"),
    "rabbitmq": ("celery", "dramatiq", "queue"),
}
MANAGEMENT_URL_FORMAT = "http://USER:PASSWORD@HOST:15672/VHOST"
MAX_BACKLOG_NAMES = 20
"""The most queues in one `backlog`. Each costs its broker a few reads in every tick."""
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


def _split_at_commas(value: object) -> object:
    """Split names as `celery -Q` does. Leave a value of another type for validation to report."""
    items = [value] if isinstance(value, str) else value
    if not (isinstance(items, list) and all(isinstance(item, str) for item in items)):
        return value
    return [name.strip() for item in items for name in item.split(",") if name.strip()]


FrameworkQueueNames = Annotated[QueueNames, BeforeValidator(_split_at_commas)]
"""Names that commas may also separate."""


def _refuse_url(value: object) -> object:
    """Reject a URL, as Celery's `broker` takes one, without quoting its password."""
    if isinstance(value, str) and "://" in value:
        raise ValueError("must be redis or rabbitmq; put the broker's URL into a urlFile")
    return value


class Backlog(ExternalBroker):
    """The queues from which the service's workers take their tasks. Trimtab only reads them."""

    celery: FrameworkQueueNames | None = Field(None, description="One or more Celery queues, such as `celery`.")
    rq: FrameworkQueueNames | None = Field(None, description="One or more RQ queues, such as `default`.")
    dramatiq: FrameworkQueueNames | None = Field(None, description="One or more Dramatiq queues, such as `default`.")
    list: QueueNames | None = Field(None, description="The keys of one or more plain Redis lists.")
    queue: QueueNames | None = Field(
        None, description="One or more RabbitMQ queues whose workers acknowledge a task when it ends."
    )
    broker: Annotated[Literal["redis", "rabbitmq"], BeforeValidator(_refuse_url)] = Field(
        "redis",
        description=f"With `rabbitmq`, `urlFile` holds the URL of the management API: `{MANAGEMENT_URL_FORMAT}`.",
    )
    caFile: Annotated[str, Field(min_length=1)] | None = Field(
        None, description="CA certificates to trust for RabbitMQ's management API instead of the system's."
    )
    prefix: KeyText | None = Field(
        None, description="In Redis: Celery's `global_keyprefix`, RQ's `RQ_KEY_PREFIX`, or Dramatiq's `namespace`."
    )

    @property
    def kind(self) -> BacklogKind:
        """The field that names the queues."""
        return next(iter(self._names_by_kind()))

    @property
    def names(self) -> tuple[str, ...]:
        """The queues' names, without repetitions."""
        return tuple(dict.fromkeys(self._names_by_kind()[self.kind]))

    @property
    def why_running_tasks_are_hidden(self) -> str:
        """Why the broker may show no sign of a running task, so that `idleAfter` must exceed the longest; or empty."""
        if self.kind == "list":
            return "a plain list does not show a running task"
        if self.kind == "celery" and self.broker == "rabbitmq":
            return "RabbitMQ does not show a running Celery task without task_acks_late"
        return ""

    def _names_by_kind(self) -> dict[BacklogKind, Sequence[str]]:
        """Return the fields that name queues."""
        fields: dict[BacklogKind, Sequence[str] | None] = {
            "celery": self.celery,
            "rq": self.rq,
            "dramatiq": self.dramatiq,
            "list": self.list,
            "queue": self.queue,
        }
        return {kind: names for kind, names in fields.items() if names is not None}

    @model_validator(mode="after")
    def _check_fields(self) -> Self:
        """Reject a section that names no kind of queue or several, or has a field that its broker would ignore."""
        if len(self._names_by_kind()) != 1:
            *others, last = KINDS_BY_BROKER[self.broker]
            raise ValueError(f"give exactly one of {', '.join(others)} and {last}, such as `celery: celery`")
        if self.broker == "rabbitmq":
            self._check_rabbitmq_fields()
        else:
            self._check_redis_fields()
        return self

    def _check_redis_fields(self) -> None:
        if self.kind == "queue":
            raise ValueError("queue needs `broker: rabbitmq`; for Redis, give the key as `list`")
        if is_amqp_url(self.url or ""):
            raise ValueError(f"for RabbitMQ, set `broker: rabbitmq`, and a urlFile that holds {MANAGEMENT_URL_FORMAT}")
        if self.caFile is not None:
            raise ValueError("caFile needs `broker: rabbitmq`; for Redis, give the controller --redis-ca-file")
        if self.prefix is not None and self.kind == "list":
            raise ValueError("prefix applies only to celery, rq and dramatiq; give the whole key as `list`")

    def _check_rabbitmq_fields(self) -> None:
        if self.kind == "rq":
            raise ValueError("RQ runs only on Redis; remove `broker`")
        if self.kind == "list":
            raise ValueError("list names a key in Redis; for RabbitMQ, give the name as `queue`")
        if self.prefix is not None:
            raise ValueError("prefix applies only to keys in Redis; for RabbitMQ, give each queue's whole name")
        if self.urlFile is None:
            raise ValueError(f"RabbitMQ needs a password, so give a urlFile that holds {MANAGEMENT_URL_FORMAT}")


class Output(ExternalBroker):
    """An existing external queue to which the concurrency limit is also applied."""

    kind: Literal["bullmq"] = Field(description="The type of queue.")
    queue: Annotated[str, Field(min_length=1, max_length=200, pattern=QUEUE_NAME)] = Field(
        description="Name of the BullMQ queue."
    )
    prefix: Annotated[str, Field(min_length=1, max_length=200)] = Field(
        "bull", description="BullMQ's key prefix, including its braces in a Redis Cluster."
    )
