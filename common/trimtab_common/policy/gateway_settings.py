"""A policy's settings for gateways, which read them from the ranking or from the policy file."""

from __future__ import annotations

from trimtab.contract import Admission, GatewaySettings
from trimtab_common.policy.schema import Spec


def gateway_settings(spec: Spec) -> GatewaySettings:
    """Return what the policy says about the routing and admission of its requests."""
    names = None if spec.routing is None else spec.routing.models
    return GatewaySettings(
        llm=spec.is_llm,
        prefix_aware=spec.is_prefix_aware,
        models=None if names is None else tuple(dict.fromkeys(names)),
        admission=admission_settings(spec),
        data_parallel_size=None if spec.routing is None else spec.routing.dataParallelSize,
        offloaded_cache_tokens=None if spec.routing is None else spec.routing.offloadedCacheTokens or None,
        prefill=None if spec.routing is None else spec.routing.prefill,
        prefill_min_bytes=None if spec.routing is None else spec.routing.prefillMinBytes,
        prefill_sidecar=spec.routing is not None and spec.routing.prefillSidecar,
        balancer=None if spec.routing is None else spec.routing.balancer,
        jobs=_job_settings(spec),
        timeout_seconds=None if spec.routing is None else spec.routing.timeout,
        response_seconds=spec.slo.latency if spec.admission is None and spec.slo.sets("latency") else None,
    )


def _job_settings(spec: Spec) -> Admission | None:
    """Return the limits that jobs keep to even without admission control, or None if the policy accepts no jobs."""
    if spec.jobs is None:
        return None
    return Admission(queue=None if spec.concurrency is None else spec.concurrency.queue, slots=_slots_per_server(spec))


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
    )


def _slots_per_server(spec: Spec) -> int | None:
    """Return `perInstance`, unless the limit may give a server more. An LLM's predictions get their share of that."""
    rules = spec.concurrency
    if rules is None or spec.is_llm or rules.adaptive or rules.min > rules.perInstance:
        return None
    return rules.perInstance
