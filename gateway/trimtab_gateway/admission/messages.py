"""What clients and operators are told about requests that were refused for load. This module is pure."""

from collections import Counter
from math import inf

from trimtab._outage_log import SPACING_SECONDS
from trimtab.contract import Admission
from trimtab_gateway.admission.counters import Refusal

_CAUSES = {
    Refusal.TIMEOUT: "could not start in time",
    Refusal.QUEUE_FULL: "found the queue full",
    Refusal.YIELDED: "found no spare capacity",
    Refusal.CACHE_FULL: "found the caches full of running sessions",
}


def describe_slo(rules: Admission | None) -> str:
    """Return the targets in the syntax of `--slo`; empty if there are none."""
    if rules is None:
        return ""
    targets = {"ttft": rules.first_token_seconds, "itl": rules.inter_token_seconds, "latency": rules.response_seconds}
    return ",".join(f"{name}={seconds:g}s" for name, seconds in targets.items() if seconds)


def describe_refusal(reason: Refusal, rules: Admission | None, tenant: str | None, retry_after_seconds: int) -> str:
    """Return the message of a 429.

    Args:
        rules: those that the user has stated, if any.
        tenant: the name of the request's tenant; None for a request of low priority.
    """
    cause = f"it {_CAUSES[reason]}"
    if tenant is None:
        cause = f"it has low priority and {_CAUSES[reason]}"
    elif reason is Refusal.YIELDED:
        cause = f"this tenant ({tenant or 'no name or key'}) has more than its share of the service"
    return (
        f"The service is overloaded, and Trimtab refused this request{_purpose(rules)}: {cause}. "
        f"Try again in {retry_after_seconds} s."
    )


class RefusalSummary:
    """Summarises one service's refusals for the log: the first at once, and later ones at intervals."""

    def __init__(self) -> None:
        self._reported: Counter[Refusal] = Counter()
        self._reported_at = -inf

    def take(self, refused: Counter[Refusal], rules: Admission | None, now: float) -> str:
        """Describe the refusals since the last summary, given their totals and the stated rules; empty if not due."""
        new = {reason: count for reason, count in (refused - self._reported).items() if reason in _CAUSES}
        if not new or now - self._reported_at < SPACING_SECONDS:
            return ""
        self._reported = refused.copy()
        self._reported_at = now
        total = sum(new.values())
        requests = "1 request" if total == 1 else f"{total} requests"
        causes = ", ".join(f"{count} {_CAUSES[reason]}" for reason, count in new.items())
        remedies = ["add servers"]
        if Refusal.QUEUE_FULL in new:
            remedies.append("raise --wait-requests")
        if rules is None:
            remedies.append("send fewer requests of low priority at once")
        elif _purpose(rules):
            remedies.append("relax the SLO (--slo, or the policy's slo and admission.maxWait)")
            remedies.append("turn admission control off (serve --no-admission, or remove the policy's admission)")
        return f"refused {requests} with status 429{_purpose(rules)}: {causes}; {', or '.join(remedies)}"


def _purpose(rules: Admission | None) -> str:
    """Return a clause that names the targets, with a leading space; empty if there are none."""
    targets = []
    if slo := describe_slo(rules):
        targets.append(f"the SLO {slo}")
    if rules is not None and rules.max_wait_seconds is not None:
        targets.append(f"maxWait={rules.max_wait_seconds:g}s")
    return f" to keep {' and '.join(targets)}" if targets else ""
