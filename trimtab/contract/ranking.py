"""The format of the ranking document, and its parser."""

import json
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, fields
from enum import StrEnum
from typing import Any

DOCUMENT_VERSION = 1
"""`v` of the ranking document."""
MAX_ENGINES = 256
"""The most data-parallel ranks behind one address. Gateways keep a prefix index and a window for each."""
MAX_PREFILL_MIN_BYTES = 1_000_000_000
MAX_OFFLOADED_CACHE_TOKENS = 1_000_000_000
"""The largest offloaded cache of one server. A gateway's prefix index grows with it."""
DEFAULT_COMBINE_LIMIT = 256
"""The most inputs in a combined call. Below it, the gateway learns the size; more risks a server's memory."""
MAX_COMBINE_LIMIT = 1024


class InvalidDocument(ValueError):
    """The text is not a ranking document of a supported version. The message says what is wrong."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One row of a ranking, in seconds and ratios, with None for unknown values. An ejected endpoint has weight 0."""

    endpoint: str
    instance: str
    rank: int
    weight: float
    state: str
    age: float | None = None
    latency: float | None = None
    cpu: float | None = None
    memory: float | None = None
    why: str = ""
    cache_tokens: int | None = None
    """The size of an LLM server's prefix cache, summed over its engines."""
    serving_since: float | None = None
    """The Unix time at which an LLM server last started, which emptied its cache."""
    engines: int | None = None
    """The number of data-parallel ranks behind the address; None if there is one, or the number is unknown."""


@dataclass(frozen=True, slots=True)
class Admission:
    """What gateways need for a policy's admission control. None stands for a target that does not apply."""

    first_token_seconds: float | None = None
    """The SLO for the time to first token."""
    response_seconds: float | None = None
    """The SLO for the whole response."""
    max_wait_seconds: float | None = None
    """How long a request may wait; None to derive that from the SLO."""
    queue: str | None = None
    """The request queue whose workers share the concurrency limit; None if the policy has no limit."""
    inter_token_seconds: float | None = None
    """The SLO for the inter-token latency."""
    slots: int | None = None
    """The most requests that one server may have, other than an LLM's generations; None if only the limit says."""
    max_limit: int | None = None
    """The policy's own `concurrency.max`. Unlike the limit, it also counts requests on servers that no longer serve."""

    @property
    def latency_target_seconds(self) -> float | None:
        """The SLO for the whole response, or else that for the first token."""
        return self.response_seconds or self.first_token_seconds


class Balancing(StrEnum):
    """Who chooses the server for a gateway's request."""

    AUTO = "auto"
    """The picker, and Envoy while the picker is overloaded."""
    PICKER = "picker"
    ENVOY = "envoy"


@dataclass(frozen=True, slots=True)
class GatewaySettings:
    """What a policy says about the routing and admission of its requests. `Ranking` describes each field."""

    llm: bool = False
    prefix_aware: bool = False
    models: tuple[str, ...] | None = None
    admission: Admission | None = None
    data_parallel_size: int | None = None
    offloaded_cache_tokens: int | None = None
    prefill: str | None = None
    prefill_min_bytes: int | None = None
    prefill_sidecar: bool = False
    balancer: str | None = None
    jobs: Admission | None = None
    timeout_seconds: float | None = None
    response_seconds: float | None = None
    slots: int | None = None
    sticky: str | None = None
    combine: bool = False
    combine_limit: int | None = None

    def as_document(self) -> dict[str, Any]:
        """Return the fields of a ranking document. Those that are off or unset are left out."""
        return {name: value for name, value in asdict(self).items() if value is not None and value is not False}


_MAX_SLOTS = 10_000
_SETTING_NAMES = tuple(field.name for field in fields(GatewaySettings))


@dataclass(frozen=True, slots=True)
class Ranking:
    """One ranking document: best endpoint first, weights sum to 1. `published_at` is seconds since the epoch."""

    policy: str
    seq: int
    published_at: float
    valid_for: float
    limit: int | None
    panic: bool
    endpoints: tuple[Endpoint, ...]
    retry_after: float | None = None
    """Seconds after which to retry; None unless the service is overloaded."""
    asleep: bool = False
    """Whether the service is scaled to zero, and will scale up on a wake request (`Keys.wanted`)."""
    wake_seconds: float | None = None
    """The expected cold start time; None if it is unknown or the service is not scaled to zero."""
    utilisation: float | None = None
    """Mean utilisation of the servers, from 0 (idle) to 1 (full); None if they do not report it."""
    llm: bool = False
    """Whether the servers generate text, so that their latency reflects the length of a response, not their speed."""
    prefix_aware: bool = False
    """Whether clients should route each request by its prompt."""
    models: tuple[str, ...] | None = None
    """The model names that the policy lists; None if gateways should ask the servers."""
    admission: Admission | None = None
    """None unless gateways should hold requests while the fleet is full."""
    data_parallel_size: int | None = None
    """The ranks of every server, in place of each row's `engines`. 1 turns routing by rank off."""
    offloaded_cache_tokens: int | None = None
    """The size of each server's prefix cache outside GPU memory, for all its engines together."""
    prefill: str | None = None
    """The name of the policy, in the same namespace, whose servers prefill for these."""
    prefill_min_bytes: int | None = None
    """The uncached prompt size from which a request goes to a prefill server; None for the gateway's default."""
    prefill_sidecar: bool = False
    """Whether a sidecar of the decode server calls the prefill server, which the gateway names in a header."""
    balancer: str | None = None
    """A value of `Balancing`; None for the gateway's default."""
    jobs: Admission | None = None
    """None unless gateways should accept jobs. Its `queue` and `slots` limit them if `admission` is None."""
    timeout_seconds: float | None = None
    """How long a server may take to begin its response; None for the gateway's default."""
    response_seconds: float | None = None
    """The SLO by which gateways count late requests if `admission` is None."""
    slots: int | None = None
    """The most predictions that gateways send to one server, even if `admission` is None; None if none are stated."""
    sticky: str | None = None
    """How gateways keep each client on one server: by `cookie` or by `address`; None if they do not."""
    startup_seconds: float | None = None
    """The expected time from a new pod's creation until it is ready, also while the service runs; None if unknown."""
    loading: bool = False
    """Whether a pod has a node and is still starting, so that the service is about to gain a server."""
    combine: bool = False
    """Whether gateways send waiting requests to a server as one list of inputs."""
    combine_limit: int | None = None
    """The most inputs in such a list; None for `DEFAULT_COMBINE_LIMIT`."""

    @property
    def gateway_settings(self) -> GatewaySettings:
        """The fields that come from the policy, and not from measurements."""
        return GatewaySettings(*(getattr(self, name) for name in _SETTING_NAMES))


def _as_json(document: Any) -> str:
    """Serialize a value as compact JSON, rejecting NaN and infinity."""
    return json.dumps(document, ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def ranking_document(
    *,
    policy: str,
    seq: int,
    published_at: float,
    valid_for: float,
    limit: int | None,
    panic: bool,
    endpoints: Iterable[Endpoint],
    retry_after: float | None = None,
    asleep: bool = False,
    wake_seconds: float | None = None,
    utilisation: float | None = None,
    llm: bool = False,
    prefix_aware: bool = False,
    models: Iterable[str] | None = None,
    admission: Admission | None = None,
    data_parallel_size: int | None = None,
    offloaded_cache_tokens: int | None = None,
    prefill: str | None = None,
    prefill_min_bytes: int | None = None,
    prefill_sidecar: bool = False,
    balancer: str | None = None,
    jobs: Admission | None = None,
    timeout_seconds: float | None = None,
    response_seconds: float | None = None,
    startup_seconds: float | None = None,
    loading: bool = False,
    settings: GatewaySettings | None = None,
    write: Callable[[Any], str] = _as_json,
    **further_settings: Any,
) -> str:
    """Serialize a ranking document. Equal arguments produce identical text.

    Args:
        settings: takes the place of the arguments from `llm` to `response_seconds`.
        write: the JSON serializer.
        further_settings: the other fields of `GatewaySettings`, so that every field of a `Ranking` is accepted.

    Raises:
        ValueError: a number is not finite.
    """
    if settings is None:
        names = None if models is None else tuple(models)
        settings = GatewaySettings(
            llm,
            prefix_aware,
            names,
            admission,
            data_parallel_size,
            offloaded_cache_tokens,
            prefill,
            prefill_min_bytes,
            prefill_sidecar,
            balancer,
            jobs,
            timeout_seconds,
            response_seconds,
            **further_settings,
        )
    document = {
        "v": DOCUMENT_VERSION,
        "policy": policy,
        "seq": seq,
        "published_at": published_at,
        "valid_for": valid_for,
        "limit": limit,
        "panic": panic,
        **({} if retry_after is None else {"retry_after": retry_after}),
        **({"asleep": True} if asleep else {}),
        **({} if wake_seconds is None else {"wake_seconds": wake_seconds}),
        **({} if startup_seconds is None else {"startup_seconds": startup_seconds}),
        **({"loading": True} if loading else {}),
        **({} if utilisation is None else {"utilisation": utilisation}),
        **settings.as_document(),
        "endpoints": [
            {
                "endpoint": row.endpoint,
                "instance": row.instance,
                "rank": row.rank,
                "weight": row.weight,
                "state": str(row.state),
                "age": row.age,
                "latency": row.latency,
                "cpu": row.cpu,
                "memory": row.memory,
                "why": str(row.why),
                **({} if row.cache_tokens is None else {"cache_tokens": row.cache_tokens}),
                **({} if row.serving_since is None else {"serving_since": row.serving_since}),
                **({} if row.engines is None else {"engines": row.engines}),
            }
            for row in endpoints
        ],
    }
    return write(document)


def parse_ranking(text: str | bytes) -> Ranking:
    """Parse a ranking document, ignoring unknown fields.

    Raises:
        InvalidDocument: invalid JSON, an unsupported version, or a missing or mistyped field.
    """
    try:
        document = json.loads(text)
    except ValueError as error:
        raise InvalidDocument(f"invalid JSON: {error}") from None
    if not isinstance(document, dict):
        raise InvalidDocument("not a JSON object")
    if document.get("v") != DOCUMENT_VERSION:
        raise InvalidDocument(f"version {document.get('v')!r} is not {DOCUMENT_VERSION}")
    rows = document.get("endpoints")
    if not isinstance(rows, list):
        raise InvalidDocument("endpoints is not a list")
    limit = _number_field(document, "limit", optional=True)
    return Ranking(
        policy=_string_field(document, "policy"),
        seq=int(_number_field(document, "seq") or 0),
        published_at=_number_field(document, "published_at") or 0.0,
        valid_for=_number_field(document, "valid_for") or 0.0,
        limit=None if limit is None else int(limit),
        panic=document.get("panic") is True,
        endpoints=tuple(_parse_endpoint(row) for row in rows),
        retry_after=_number_field(document, "retry_after", optional=True),
        asleep=document.get("asleep") is True,
        wake_seconds=_number_field(document, "wake_seconds", optional=True),
        utilisation=_number_field(document, "utilisation", optional=True),
        llm=document.get("llm") is True,
        prefix_aware=document.get("prefix_aware") is True,
        models=_parse_models(document.get("models")),
        admission=_parse_admission(document.get("admission")),
        data_parallel_size=_count_field(document, "data_parallel_size", 1, MAX_ENGINES),
        offloaded_cache_tokens=_count_field(document, "offloaded_cache_tokens", 1, MAX_OFFLOADED_CACHE_TOKENS),
        prefill=None if document.get("prefill") is None else _string_field(document, "prefill"),
        prefill_min_bytes=_count_field(document, "prefill_min_bytes", 0, MAX_PREFILL_MIN_BYTES),
        prefill_sidecar=document.get("prefill_sidecar") is True,
        balancer=document.get("balancer") if document.get("balancer") in tuple(Balancing) else None,
        jobs=_parse_admission(document.get("jobs"), "jobs"),
        timeout_seconds=_number_field(document, "timeout_seconds", optional=True),
        response_seconds=_number_field(document, "response_seconds", optional=True),
        slots=_count_field(document, "slots", 1, _MAX_SLOTS),
        sticky=document.get("sticky") if document.get("sticky") in ("cookie", "address") else None,
        startup_seconds=_number_field(document, "startup_seconds", optional=True),
        loading=document.get("loading") is True,
        combine=document.get("combine") is True,
        combine_limit=_count_field(document, "combine_limit", 2, MAX_COMBINE_LIMIT),
    )


def _parse_models(names: Any) -> tuple[str, ...] | None:
    """Parse a ranking's `models`. Raise `InvalidDocument` if it is malformed."""
    if names is None:
        return None
    if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
        raise InvalidDocument("models is not a list of strings")
    return tuple(names)


def _parse_admission(section: Any, name: str = "admission") -> Admission | None:
    """Parse a ranking's `admission` or `jobs`. Raise `InvalidDocument` if it is malformed."""
    if section is None:
        return None
    if not isinstance(section, dict):
        raise InvalidDocument(f"{name} is not an object")
    return Admission(
        first_token_seconds=_number_field(section, "first_token_seconds", optional=True),
        response_seconds=_number_field(section, "response_seconds", optional=True),
        max_wait_seconds=_number_field(section, "max_wait_seconds", optional=True),
        queue=None if section.get("queue") is None else _string_field(section, "queue"),
        inter_token_seconds=_number_field(section, "inter_token_seconds", optional=True),
        slots=int(_number_field(section, "slots", optional=True) or 0) or None,
        max_limit=int(_number_field(section, "max_limit", optional=True) or 0) or None,
    )


def _parse_endpoint(row: Any) -> Endpoint:
    """Parse one entry of a ranking's `endpoints`. Raise `InvalidDocument` if it is malformed."""
    if not isinstance(row, dict):
        raise InvalidDocument("an endpoint is not an object")
    weight = _number_field(row, "weight") or 0.0
    if weight < 0:
        raise InvalidDocument(f"weight {weight} is negative")
    cache_tokens = _number_field(row, "cache_tokens", optional=True)
    return Endpoint(
        endpoint=_string_field(row, "endpoint"),
        instance=_string_field(row, "instance"),
        rank=int(_number_field(row, "rank") or 0),
        weight=weight,
        state=_string_field(row, "state"),
        age=_number_field(row, "age", optional=True),
        latency=_number_field(row, "latency", optional=True),
        cpu=_number_field(row, "cpu", optional=True),
        memory=_number_field(row, "memory", optional=True),
        why=_string_field(row, "why") if "why" in row else "",
        cache_tokens=int(cache_tokens) if cache_tokens is not None and cache_tokens >= 1 else None,
        serving_since=_number_field(row, "serving_since", optional=True),
        engines=_count_field(row, "engines", 2, MAX_ENGINES),
    )


def _count_field(mapping: Mapping[str, Any], name: str, minimum: int, maximum: int) -> int | None:
    """Return a field that is a whole number within the bounds, or else None: the ranking is usable without it."""
    value = mapping.get(name)
    if isinstance(value, bool) or not isinstance(value, int | float) or not minimum <= value <= maximum:
        return None
    return int(value) if value == int(value) else None


def _string_field(mapping: Mapping[str, Any], name: str) -> str:
    """Return a string field of a JSON object. Raise `InvalidDocument` if it is missing or has another type."""
    value = mapping.get(name)
    if not isinstance(value, str):
        raise InvalidDocument(f"{name} is not a string")
    return value


def _number_field(mapping: Mapping[str, Any], name: str, *, optional: bool = False) -> float | None:
    """Return a finite numeric field, or None if it is optional and absent. Otherwise raise `InvalidDocument`."""
    value = mapping.get(name)
    if value is None and optional:
        return None
    if isinstance(value, bool) or not isinstance(value, int | float) or not math.isfinite(value):
        raise InvalidDocument(f"{name} is not a finite number")
    return value
