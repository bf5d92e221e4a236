"""Resolve `routing.prefill` between policies. A broken link is a warning, because decode servers can work alone."""

from collections.abc import Iterator, Mapping

from trimtab_common.policy.roles import ROLE_LABEL, ROLE_SERIES_LABEL, Role
from trimtab_common.policy.schema import LoadPolicy, Mode

SHARED_SERIES_ADVICE = (
    f"add `podTargetLabels: [{ROLE_LABEL}]` to the ServiceMonitor or PodMonitor, "
    f"and {ROLE_SERIES_LABEL} to both selectors"
)


def assign_roles(policies: Mapping[str, LoadPolicy]) -> dict[str, LoadPolicy]:
    """Return the policies by key, with the decode role for those that name another, and the prefill role for that."""
    assigned = {
        key: policy.with_role(Role.DECODE) if policy.prefill_key else policy for key, policy in policies.items()
    }
    for decode in policies.values():
        prefill = policies.get(decode.prefill_key or "")
        if prefill is None or prefill.prefill_key:
            continue
        for key, role in ((decode.key, Role.DECODE), (prefill.key, Role.PREFILL)):
            shares_series = assigned[key].spec.shares_series or _selects_both(policies[key], decode, prefill)
            assigned[key] = policies[key].with_role(role, shares_series=shares_series)
    return assigned


def link_problems(decode: LoadPolicy, policies: Mapping[str, LoadPolicy]) -> Iterator[str]:
    """Yield what is wrong with the prefill policy that a policy names."""
    key = decode.prefill_key
    if key is None:
        return
    prefill = policies.get(key)
    effect = "so the decode servers do every prefill"
    if prefill is None:
        yield f"there is no valid policy {key}, {effect}; add it, or correct the name"
    elif prefill.prefill_key:
        yield f"{key} is a decode policy, since it has routing.prefill too; name the prefill servers' policy"
    elif prefill.spec.routing is None:
        yield f"{key} publishes no endpoints, {effect}; add `routing: {{}}` to it"
    elif decode.spec.mode is Mode.ENFORCE and prefill.spec.mode is Mode.OBSERVE:
        yield f"{key} has `mode: observe`, {effect}; set it to enforce"
    elif decode.spec.shares_series or prefill.spec.shares_series:
        yield f"its series cannot be told from those of {key}, which warm start and replay need; {SHARED_SERIES_ADVICE}"


def _selects_both(policy: LoadPolicy, decode: LoadPolicy, prefill: LoadPolicy) -> bool:
    """Return whether a policy's selector matches the series of both pools."""
    labels = policy.spec.instances.selector.items()
    is_same_store = decode.spec.signals.prometheus == prefill.spec.signals.prometheus
    return is_same_store and all(labels <= pool.spec.instances.selector.items() for pool in (decode, prefill))
