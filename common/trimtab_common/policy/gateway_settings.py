"""A policy's settings for gateways, which read them from the ranking or from the policy file."""

from dataclasses import fields
from functools import cache
from typing import TYPE_CHECKING, Any

from trimtab.contract import Admission, GatewaySettings

if TYPE_CHECKING:  # the schema loads slowly, and a gateway that has only rankings does not need it
    from trimtab_common.policy.schema import Routing, Spec


@cache
def published_routing_fields(routing: type[Routing]) -> dict[str, str]:
    """Map each field of `routing` to the setting of the same name, such as `timeout` to `timeout_seconds`."""
    settings = {field.name.removesuffix("_seconds").replace("_", ""): field.name for field in fields(GatewaySettings)}
    return {name: settings[name.lower()] for name in routing.model_fields if name.lower() in settings}


def gateway_settings(spec: Spec) -> GatewaySettings:
    """Return what the policy says about the routing and admission of its requests."""
    values: dict[str, Any] = {}
    if (routing := spec.routing) is not None:
        values = {setting: getattr(routing, name) for name, setting in published_routing_fields(type(routing)).items()}
        values["prefix_aware"] = spec.is_prefix_aware
        values["models"] = routing.models and tuple(dict.fromkeys(routing.models))
        values["offloaded_cache_tokens"] = routing.offloadedCacheTokens or None
    return GatewaySettings(
        llm=spec.is_llm,
        admission=admission_settings(spec),
        jobs=_job_settings(spec),
        response_seconds=spec.slo.latency if spec.admission is None and spec.slo.sets("latency") else None,
        slots=spec.stated_slots,
        **values,
    )


def slots_at_gateways(spec: Spec) -> int | None:
    """Return the slots of each server to which gateways keep, for requests or for jobs; None if they learn them."""
    applies_limit = spec.admission is not None or spec.jobs is not None
    return spec.stated_slots or (_slots_per_server(spec) if applies_limit else None)


def _job_settings(spec: Spec) -> Admission | None:
    """Return the limits that jobs keep to even without admission control, or None if the policy accepts no jobs."""
    if spec.jobs is None:
        return None
    queue = None if spec.concurrency is None else spec.concurrency.queue
    return Admission(queue=queue, slots=_slots_per_server(spec), max_limit=_stated_maximum(spec))


def admission_settings(spec: Spec) -> Admission | None:
    """Return what gateways need for the policy's admission control, or None if it has none."""
    if spec.admission is None:
        return None
    # Default targets may not suit the service, so they must not refuse its requests.
    slo = spec.slo
    return Admission(
        first_token_seconds=slo.ttft if slo.sets("ttft") else None,
        response_seconds=slo.latency if slo.sets("latency") else None,
        max_wait_seconds=spec.admission.maxWait,
        queue=None if spec.concurrency is None else spec.concurrency.queue,
        inter_token_seconds=slo.itl if slo.sets("itl") else None,
        slots=_slots_per_server(spec),
        max_limit=_stated_maximum(spec),
    )


def _stated_maximum(spec: Spec) -> int | None:
    """Return `concurrency.max` if the policy states it."""
    rules = spec.concurrency
    return rules.max if rules is not None and "max" in rules.model_fields_set else None


def _slots_per_server(spec: Spec) -> int | None:
    """Return `perInstance`, unless the limit may give a server more. An LLM's predictions get their share of that."""
    rules = spec.concurrency
    if rules is None or spec.is_llm or rules.may_exceed_per_instance:
        return None
    return rules.perInstance
