"""The request rate before its correction. Only `state_migration` asks, for the unit of a stored capacity."""

from collections.abc import Mapping
from dataclasses import replace

from trimtab_common.deadline import Deadline
from trimtab_common.errors import DependencyError
from trimtab_common.policy.presets import load_preset
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.policy.scrape_defaults import adapt_to_scrape_interval
from trimtab_common.signals import Signal
from trimtab_controller.observe.prometheus.client import SYSTEM, PrometheusServer
from trimtab_controller.observe.prometheus.promql import SignalQuery, batch_queries, signal_queries_for
from trimtab_controller.observe.prometheus.query_runner import QueryRunner, ServerState
from trimtab_controller.observe.prometheus.scrape_detection import ScrapeProfile, adapt_to_scraping
from trimtab_controller.observe.prometheus.series_matching import PolicyMetrics


def read_former_rates(
    server: PrometheusServer, policy: LoadPolicy, scraping: ScrapeProfile, at: float, deadline: Deadline
) -> Mapping[str, float] | None:
    """Return each instance's former rate, or None if it is today's. Raise `DependencyError` if the query fails."""
    queries = _former_rate_queries(policy, scraping)
    if not queries:
        return None
    metrics = PolicyMetrics()
    runner = QueryRunner(server, at, deadline, {policy.key: metrics}, ServerState())
    runner.run_all(batch_queries(queries))
    if problems := runner.finish():
        raise DependencyError(SYSTEM, f"cannot convert the stored state: {problems[0]}")
    return metrics.values.get(Signal.RATE, {})


def _former_rate_queries(policy: LoadPolicy, scraping: ScrapeProfile) -> tuple[SignalQuery, ...]:
    """Return the former query for the rate, if its result may differ from today's."""
    signals = policy.spec.signals
    if signals.preset is None or Signal.RATE in signals.model_fields_set:
        return ()
    preset = load_preset(signals.preset)
    if not preset.former_rate and not scraping.is_pushed:
        return ()
    queries = signal_queries_for(adapt_to_scrape_interval(policy, scraping.scrape_seconds), preset)
    rates = (replace(q, template=preset.former_rate or q.template) for q in queries if q.measurement is Signal.RATE)
    return adapt_to_scraping(rates, scraping._replace(is_pushed=False))  # pushing workers counted as duplicates
