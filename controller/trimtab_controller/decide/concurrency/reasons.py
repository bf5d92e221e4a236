"""The reasons for changes of the concurrency limit that no trial accounts for."""

from trimtab_common.policy.concurrency_limit import base_limit
from trimtab_common.policy.schema import Concurrency
from trimtab_controller.decide.concurrency.bounds import find_bounds
from trimtab_controller.model.concurrency_state import ConcurrencyState
from trimtab_controller.model.reason import Code, Reason


def explain_baseline(rules: Concurrency, ready: int) -> Reason:
    """Say how the configured limit follows from the policy."""
    reason = Code.ReadyInstances(per_instance=rules.perInstance, ready=ready)
    if base_limit(rules, ready) == rules.perInstance * ready:
        return reason
    return reason.and_(Code.OutOfRange(floor=rules.min, ceiling=rules.max))


def explain_change(previous: ConcurrencyState, rules: Concurrency, ready: int, *, before: int, after: int) -> Reason:
    """Say why the limit has changed, given the state before the change."""
    bounds = find_bounds(rules, ready)
    if previous.ready not in (None, 0, ready) and previous.limit == before and after != bounds.baseline:
        return Code.FleetResized(before=previous.ready or 0, ready=ready)
    if previous.ready == ready and previous.trial is not None and previous.trial.previous_limit == after:
        return Code.TrialAbandoned(limit=before)
    if after == bounds.baseline:
        return explain_baseline(rules, ready)
    if before < bounds.lowest == ready:
        return Code.NotBelowReady(ready=ready)
    if before != bounds.clamp(before):
        return Code.OutOfRange(floor=bounds.lowest, ceiling=bounds.highest)
    return Code.TowardsBaseline(baseline=bounds.baseline).and_(explain_baseline(rules, ready))
