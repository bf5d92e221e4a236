"""The request rate as release 0.11 read it, which gives the unit of a capacity that was stored by that release."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from math import fsum, isfinite

from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_common.signals import Signal
from trimtab_controller.observe.prometheus.promql import BatchedQuery, SignalQuery, signal_queries_for
from trimtab_controller.observe.prometheus.query_runner import QueryRunner
from trimtab_controller.observe.prometheus.scrape_detection import ScrapeProfile, adapt_to_scraping
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics


def former_rate_queries(policy: LoadPolicy, scraping: ScrapeProfile) -> tuple[SignalQuery, ...]:
    """Return the former query for the rate of a policy with `scaling`, if its result may differ from today's."""
    signals = policy.spec.signals
    if policy.spec.scaling is None or signals.preset is None or Signal.RATE in signals.model_fields_set:
        return ()
    preset = load_preset(signals.preset)
    if not preset.former_rate and not scraping.is_pushed:
        return ()
    queries = signal_queries_for(adapt_to_scrape_interval(policy, scraping.scrape_seconds), preset)
    rates = (replace(q, template=preset.former_rate or q.template) for q in queries if q.measurement is Signal.RATE)
    return adapt_to_scraping(rates, scraping._replace(is_pushed=False))  # pushing workers counted as duplicates


def read_former_rates(runner: QueryRunner, batches: Iterable[BatchedQuery]) -> None:
    """Run the former queries, and store their results in the runner's metrics. A failed query is reported."""
    batches = tuple(batches)
    results = {query.policy.key: PolicyMetrics() for batch in batches for query in batch.signal_queries}
    former_runner = QueryRunner(runner.server, runner.at, runner.deadline, results, runner.state, answered=True)
    former_runner.run_all(batches)
    runner.problems += former_runner.problems
    for key, result in results.items():
        runner.metrics[key].former_rates = {} if result.problem else result.values.get(Signal.RATE, {})


def former_rate_ratio(metrics: PolicyMetrics) -> float | None:
    """Return the former rate as a multiple of today's; None if no requests show it."""
    rates = metrics.values.get(Signal.RATE, {})
    former_rates = rates if metrics.former_rates is None else metrics.former_rates
    names = [name for name in rates.keys() & former_rates.keys() if isfinite(rates[name] + former_rates[name])]
    rps = fsum(rates[name] for name in names)
    former_rps = fsum(former_rates[name] for name in names)
    return former_rps / rps if rps > 0.0 and former_rps > 0.0 else None
