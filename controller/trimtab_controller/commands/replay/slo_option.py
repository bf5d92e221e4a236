"""The SLO of a backtest: putting a given or derived SLO into a policy."""

from collections.abc import Mapping
from dataclasses import replace

from trimtab_common.policy.assumed_slo import assume_llm_targets
from trimtab_common.policy.base import Slo
from trimtab_common.policy.load import LoadedPolicy
from trimtab_common.policy.quantity import duration_text
from trimtab_common.policy.schema import LoadPolicy

LATENCY_OBJECTIVES = frozenset({"latency", "ttft", "itl"})


def with_objectives(item: LoadedPolicy, objectives: Mapping[str, str]) -> LoadedPolicy:
    """Return a policy and its source with other SLO fields. Any latency target replaces all of the policy's own."""
    stated = item.source.get("spec", "slo") or {}
    if objectives.keys() & LATENCY_OBJECTIVES:
        stated = {name: value for name, value in stated.items() if name not in LATENCY_OBJECTIVES}
    slo = {**stated, **objectives}
    document = item.source.document
    value = {**document.value, "spec": {**document.value["spec"], "slo": slo}}
    source = replace(item.source, document=replace(document, value=value))
    return LoadedPolicy(_with_slo(item.policy, Slo.model_validate(slo)), source)


def with_latency_targets(policy: LoadPolicy, targets: Mapping[str, float]) -> LoadPolicy:
    """Return a policy whose only latency targets are the given ones, in seconds."""
    other_fields = policy.spec.slo.model_dump(exclude_unset=True, exclude=set(LATENCY_OBJECTIVES))
    fields = {name: duration_text(seconds) for name, seconds in targets.items()}
    return _with_slo(policy, Slo.model_validate(other_fields | fields))


def _with_slo(policy: LoadPolicy, slo: Slo) -> LoadPolicy:
    """Return a policy with another SLO, and with the assumed targets of an LLM if that has no latency target."""
    spec = policy.spec
    return policy.with_slo(assume_llm_targets(slo, spec.measured_signals) if spec.is_llm else slo)
