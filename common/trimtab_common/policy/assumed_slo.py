"""The latency targets that are assumed for an LLM, or for the tasks of a backlog, if the policy states none."""

from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from trimtab_common.policy.base import Slo
from trimtab_common.signals import LATENCY, SIGNALS_BY_OBJECTIVE, Signal

TOKEN_SECONDS: Mapping[Signal, float] = {Signal.TTFT: 2.0, Signal.ITL: 0.1}
"""The targets of an interactive chat. Lower ones would need more replicas."""
RESPONSE_SECONDS = 20.0
"""The target for a whole generated response, if no token latency is measured: about 200 tokens at those targets."""
EMBEDDING_SECONDS = TOKEN_SECONDS[Signal.TTFT]
"""The target for a response without generated tokens, such as an embedding. It is all prefill, like a first token."""
TASK_SECONDS = 60.0
"""The target for a task's wait in a backlog. A target below a pod's startup time would need idle replicas."""


def assume_task_target(slo: Slo) -> Slo:
    """Return the SLO with a latency target that suits tasks, unless it states one. `Slo.sets` stays false for it."""
    if slo.sets_latency_target:
        return slo
    stated = {name: getattr(slo, name) for name in slo.model_fields_set if slo.sets(name)}
    return Slo.model_construct(set(stated), **(stated | {LATENCY: TASK_SECONDS}))


def assume_llm_targets(slo: Slo, measured: AbstractSet[Signal], response_seconds: float = RESPONSE_SECONDS) -> Slo:
    """Return the SLO with a target for each measured token latency, or else with one for whole responses.

    An SLO that states a latency target is returned as it is. `Slo.sets` stays false for the assumed targets.
    """
    if slo.sets_latency_target:
        return slo
    targets = {str(signal): seconds for signal, seconds in TOKEN_SECONDS.items() if signal in measured}
    stated = {name: getattr(slo, name) for name in slo.model_fields_set if slo.sets(name)}
    return Slo.model_construct(set(stated), **(stated | (targets or {LATENCY: response_seconds})))


def narrow_assumed_targets(slo: Slo, reported: AbstractSet[Signal], *, generates_tokens: bool) -> Slo:
    """Drop the assumed token targets for which the servers have no data, although they have served requests.

    A preset cannot tell whether its servers generate text: vLLM also serves embedding models.

    Args:
        reported: the latency signals for which the servers have had data.
        generates_tokens: whether they are known to generate text.
    """
    has_served = not reported.isdisjoint(SIGNALS_BY_OBJECTIVE[LATENCY])
    if not slo.assumes_token_targets or not has_served or slo.tokens.keys() <= reported:
        return slo
    response_seconds = RESPONSE_SECONDS if generates_tokens else EMBEDDING_SECONDS
    return assume_llm_targets(slo, slo.tokens.keys() & reported, response_seconds)
