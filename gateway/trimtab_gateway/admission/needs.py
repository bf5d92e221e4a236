"""What a request that is subject to admission control has to wait for. This module is pure."""

from trimtab.contract import Admission
from trimtab_gateway.admission.holding import holds_for_models, holds_submission, holds_tasks
from trimtab_gateway.admission.ledger import Ledger
from trimtab_gateway.admission.waiter import Need
from trimtab_gateway.pool.pool import Pool
from trimtab_gateway.request.headers import Request


def find_need(
    request: Request, pool: Pool, ledger: Ledger, rules: Admission, *, has_slo: bool, sees_first_token: bool
) -> Need:
    """Return a request's need, given whether the user has stated an SLO and the proxy will report its first token."""
    is_generation = pool.settings.llm and request.calls_generation_api
    needs_slot = rules.queue is not None and request.traffic.takes_limit
    if is_generation and (sees_first_token or not request.traffic.may_queue):
        return Need.ROOM_AND_SLOT if needs_slot and not request.is_streaming else Need.ROOM
    if is_generation:
        return Need.SLOT if needs_slot else Need.NOTHING
    if holds_submission(pool, request):
        return Need.SLOT
    is_bound = request.holder is not None and request.traffic.has_caller
    if is_bound and holds_tasks(pool) and pool.routes.classify(request).route.starts_task:
        return Need.NOTHING  # or it would queue behind the submissions that wait for a task's end
    # Redis counts the jobs on each server even without stated slots, so that gateways share its window.
    if rules.queue is not None or rules.slots or not request.traffic.may_queue:
        return Need.SLOT
    has_target = has_slo and bool(rules.latency_target_seconds)
    return _find_unstated_need(request, pool, ledger, has_target=has_target) if request.has_body else Need.NOTHING


def _find_unstated_need(request: Request, pool: Pool, ledger: Ledger, *, has_target: bool) -> Need:
    """Return the need of a request to which no stated slot or limit applies."""
    if ledger.counts_learned_slots and pool.routes.classify(request).is_prediction:
        return Need.LEARNED_SLOT
    return Need.ROOM if has_target or holds_for_models(pool) else Need.NOTHING
