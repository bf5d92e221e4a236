"""Warnings about metrics that contradict themselves, so that the signals from them are probably wrong."""

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from math import fsum, inf

from trimtab_common.errors import DependencyError
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.signals import Signal
from trimtab_controller.model.snapshot import Instance, ServiceSnapshot
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.prometheus.promql import BatchedQuery, SignalQuery, batch_queries, duration
from trimtab_controller.observe.prometheus.query_runner import QueryRunner
from trimtab_controller.observe.prometheus.series_matching import CounterResets, PolicyMetrics, distribute_series

MAX_MEAN_TO_QUANTILE = 20.0
"""A higher ratio of the mean to the quantile is reported. Lower also reports services with a few long requests."""
MIN_RESETS = 3
"""This many resets without a restart are reported. Lower also reports restarts that fall between two scrapes."""
RESET_WINDOWS = 10
"""Resets are counted over this many rate windows. More finds rarer resets, but notices a fix later."""
CHECK_INTERVAL_SECONDS = 300.0
"""How long a count of resets is reused. Shorter warns sooner but costs more queries."""

_COUNTER = re.compile(r'\b(?:i?rate|increase)\(\s*([\w:]+\{(?:"(?:\\.|[^"\\])*"|[^"}])*\})\s*\[')


def warn_mean_above_quantile(policy: LoadPolicy, service: ServiceSnapshot) -> str | None:
    """Return a warning if the servers' mean latency is far above their quantile. Its text is the same at each tick."""
    signals = (Signal.RATE, Signal.LATENCY, Signal.LATENCY_QUANTILE)
    readings = ([instance.fresh_value(signal) for signal in signals] for instance in service.instances)
    busy = [(rps, mean, quantile) for rps, mean, quantile in readings if rps and mean and quantile]
    weighted_means = fsum(rps * mean for rps, mean, _ in busy)
    weighted_quantiles = fsum(rps * quantile for rps, _, quantile in busy)
    if weighted_means <= MAX_MEAN_TO_QUANTILE * weighted_quantiles:
        return None
    return (
        f"{policy.key}: warning: the mean latency is over {MAX_MEAN_TO_QUANTILE:g} times the "
        f"p{policy.spec.slo.quantile * 100:g}. That is right if few requests are slow, as behind a cache. Otherwise "
        "the histogram includes probes, ends too low, or has another unit: correct it, or set signals.latencyQuantile "
        "to null, so that the mean is compared with the SLO"
    )


def warn_counter_resets(policy: LoadPolicy, service: ServiceSnapshot, resets: CounterResets) -> str | None:
    """Return a warning if a server's request counter keeps falling although it does not restart."""
    if resets.problem:
        return f"{policy.key}: warning: cannot check whether the request counters reset: {resets.problem}"
    since = service.at - resets.seconds
    affected = [i.name for i in service.instances if i.name in resets.instances and not _has_restarted(i, since)]
    if not affected:
        return None
    return (
        f"{policy.key}: warning: the request counter of {affected[0]} keeps resetting without a restart, so its rates "
        "are wrong. Each scrape probably reaches another process behind one port. With several Python workers, set "
        "PROMETHEUS_MULTIPROC_DIR to an empty directory, or run one worker in each pod. If the address is a load "
        "balancer's, scrape each server instead"
    )


def _has_restarted(instance: Instance, since: float) -> bool:
    """Return whether Kubernetes has restarted a container of the instance's pod after a given time."""
    return bool(instance.restarts) and (instance.ready_at or inf) >= since


class CounterResetDetector:
    """The reader of how often each instance's request counter has recently been reset."""

    def __init__(self) -> None:
        self._checked_at: dict[str, float] = {}
        self._resets: dict[str, CounterResets] = {}

    def detect(self, runner: QueryRunner, queries: Mapping[str, Sequence[SignalQuery]]) -> None:
        """Set `counter_resets` in each policy's metrics."""
        due = [
            query
            for key, policy_queries in queries.items()
            if runner.at - self._checked_at.get(key, -inf) >= CHECK_INTERVAL_SECONDS
            and runner.metrics[key].values.get(Signal.RATE)
            and (query := _resets_query(policy_queries)) is not None
        ]
        for batch in batch_queries(due):
            if runner.down is None:
                self._read(runner, batch)
        for key in queries.keys() & self._resets.keys():
            runner.metrics[key].counter_resets = self._resets[key]

    def retain_only(self, kept: Collection[str]) -> None:
        """Forget every policy whose key is not in `kept`."""
        retain_only(kept, self._checked_at)
        retain_only(kept, self._resets)

    def _read(self, runner: QueryRunner, batch: BatchedQuery) -> None:
        """Run one batched query, and store the result or the failure for each of its policies."""
        results = {query.policy.key: PolicyMetrics() for query in batch.signal_queries}
        problem = ""
        try:
            distribute_series(batch, runner.rows(batch), results)
        except DependencyError as error:
            problem = error.message
        for query in batch.signal_queries:
            key = query.policy.key
            counts = results[key].values.get(Signal.RATE, {})
            instances = frozenset(name for name, count in counts.items() if count >= MIN_RESETS)
            self._checked_at[key] = runner.at
            self._resets[key] = CounterResets(instances, _lookback_seconds(query.policy), problem)


def _resets_query(queries: Sequence[SignalQuery]) -> SignalQuery | None:
    """Build the query for the resets that no restart explains; None unless the request rate comes from a counter."""
    rate = next((query for query in queries if query.measurement is Signal.RATE), None)
    counter = None if rate is None else _COUNTER.search(rate.template)
    if rate is None or counter is None or "$selector" not in counter[1]:
        return None
    span = f"[{duration(_lookback_seconds(rate.policy))}]"
    resets = f"max by ($by) (resets({counter[1]}{span}))"
    started = f"process_start_time_seconds{{$selector}}{span}"
    # A restart moves the start time forward. Scrapes that reach several processes also move it back.
    new_starts = f"max by ($by) (changes({started}) unless resets({started}) > 0)"
    outages = f"max by ($by) (resets(up{{$selector}}{span}))"
    return replace(rate, template=f"{resets} - ({new_starts} or {outages}) or {resets}")


def _lookback_seconds(policy: LoadPolicy) -> float:
    """Return the time over which a policy's resets are counted."""
    return RESET_WINDOWS * policy.spec.signals.window


def warn_store_lag(service: ServiceSnapshot) -> str | None:
    """Return a warning if the service's metrics are read in the past."""
    if not service.store_lag_seconds:
        return None
    return (
        f"{service.policy}: warning: samples reach Prometheus about {service.store_lag_seconds:.0f} s late, so "
        "Trimtab reads them that far in the past and reacts that much later. If a collector or remote write "
        "delivers them, shorten its batch interval"
    )
