"""Notes on what a backtest could not see, or had to assume. The figures behind them are in the report's tables."""

from collections.abc import Iterator

from trimtab_common.policy.base import Slo
from trimtab_common.policy.prefill_links import SHARED_SERIES_ADVICE
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.scaler_kinds import HPA
from trimtab_controller.model.metric_history import Column, MetricHistory
from trimtab_controller.model.snapshot import HpaView
from trimtab_controller.replay.timeline import MINUTES_PER_DAY, Timeline, slo_columns

SHORT_HISTORY_DAYS = 1.9
"""The report warns about a history shorter than this, which may lack a full daily cycle."""
MAX_GAP_RATIO = 0.1
"""The report warns if more than this share of the minutes has no data."""


def uses_mean_latency(slo: Slo, past: MetricHistory) -> bool:
    """Return whether the latency SLO applies but must be checked against means, as the history has no quantile."""
    return slo.latency_applies and past.known(Column.MEAN) and not past.known(Column.QUANTILE)


def data_caveats(policy: LoadPolicy, past: MetricHistory, history: Timeline) -> Iterator[str]:
    """Yield notes on a short history, on gaps, and on metrics that the policy needs but the history lacks."""
    slo = policy.spec.slo
    if policy.spec.shares_series:
        yield f"the history mixes prefill and decode servers, so do not size either pool by it; {SHARED_SERIES_ADVICE}"
    if uses_mean_latency(slo, past):
        yield "the servers export only mean latency, so more requests may miss the target than the SLO allows"
    yield from _describe_hidden_overload(history)
    if slo.sets("errors") and round(slo.max_error_ratio - slo.errors, 9) > 0.0:
        yield "replay allows as many failed requests as slow ones, which is more than `slo.errors`"
    if len(history) < SHORT_HISTORY_DAYS * MINUTES_PER_DAY:
        yield "the history is short, and may lack the daily and weekly peaks"
    if history.seen.count(False) > MAX_GAP_RATIO * len(history):
        yield "many minutes have no data, and long gaps are not counted in the cost"
    if any(load > 0.0 for load in history.load):
        for name, (column, _) in slo_columns(past, slo).items():
            if not past.known(column):
                yield f"the history has no data for `slo.{name}`, so the SLO is evaluated without it"
    if policy.spec.queues_at_gateways and not past.known(Column.OFFERED):
        yield "the history has no gateway metrics, so requests that the gateway refused are missing from the load"


def _describe_hidden_overload(history: Timeline) -> Iterator[str]:
    """Yield a note on any minutes that count as violations although their latency met the SLO."""
    counts = [workers for workers in history.full_workers if workers]
    if not counts:
        return
    yield (
        f"in {len(counts):,} of the minutes, the mean in flight stayed at {max(counts)} per replica, or the scrapes "
        "failed on reaching that, so requests probably waited before the servers' timers started; these minutes count "
        "as violations, and their load is a lower bound. If clients keep to a fixed concurrency or pace, "
        "set signals.scrapeWait to null"
    )


def scaling_caveats(policy: LoadPolicy, autoscaler: HpaView | None) -> Iterator[str]:
    """Yield notes on what the simulation assumes when `scaling` is missing or the autoscaler is unknown."""
    rules = policy.spec.scaling
    if rules is None:
        yield "the policy has no `scaling` section, so it is simulated with at most the replicas that actually ran"
    elif autoscaler is None and rules.scaler != HPA:
        yield f"Kubernetes was not queried, so the {rules.scaler.metrics} of the {rules.scaler.word} are unknown"
