"""Add the policy's settings for gateways to the ranking: its model names and its admission control."""

from __future__ import annotations

from dataclasses import replace

from trimtab.contract import Admission, GatewaySettings
from trimtab_controller.decide.view import ServiceView
from trimtab_controller.model.plan import Plan
from trimtab_controller.policy.schema import Spec


def add_gateway_settings(view: ServiceView, plan: Plan) -> Plan:
    """Add the model names and admission settings to the publish, amending a kept ranking that has other ones."""
    spec, publish, published = view.policy.spec, plan.publish, view.published
    if spec.routing is None or publish is None:
        return plan
    models = None if spec.routing.models is None else tuple(dict.fromkeys(spec.routing.models))
    admission = admission_settings(spec)
    is_outdated = False
    if publish.endpoints is None and published is not None and published.published_at:
        has_other_limit = admission is not None and published.admission_limit != publish.limit
        is_outdated = has_other_limit or (published.models, published.admission) != (models, admission)
    if models is None and admission is None and not is_outdated:
        return plan
    amends = publish.amends_ranking or is_outdated
    return replace(plan, publish=replace(publish, models=models, admission=admission, amends_ranking=amends))


def gateway_settings(spec: Spec) -> GatewaySettings:
    """Return what the policy says about the routing and admission of its requests."""
    names = None if spec.routing is None else spec.routing.models
    return GatewaySettings(
        llm=spec.is_llm,
        prefix_aware=spec.is_prefix_aware,
        models=None if names is None else tuple(dict.fromkeys(names)),
        admission=admission_settings(spec),
    )


def admission_settings(spec: Spec) -> Admission | None:
    """Return what gateways need for the policy's admission control, or None if it has none."""
    if spec.admission is None:
        return None
    # An LLM's response time depends on the output length, so the default target must not refuse its requests.
    has_response_slo = spec.slo.sets("latency") if spec.is_llm else spec.slo.latency_applies
    return Admission(
        first_token_seconds=spec.slo.ttft,
        response_seconds=spec.slo.latency if has_response_slo else None,
        max_wait_seconds=spec.admission.maxWait,
        queue=None if spec.concurrency is None else spec.concurrency.queue,
    )
