"""The PromQL query for each column of a service's history. No I/O."""

import re
from collections.abc import Iterator
from dataclasses import dataclass, replace

from trimtab_common.policy.instance_labels import is_keyed_by_pod
from trimtab_common.policy.presets import Preset
from trimtab_common.policy.roles import Role
from trimtab_common.policy.scaling import ScaleTarget
from trimtab_common.policy.scaling_section import Scaling
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.policy.scrape_defaults import SCRAPES_PER_WINDOW
from trimtab_common.scaler_kinds import HPA
from trimtab_common.signals import Signal
from trimtab_controller.model.metric_history import MINUTE, Column
from trimtab_controller.observe.history.gpu_promql import gpus_per_replica_query
from trimtab_controller.observe.prometheus.fleet_quantiles import sums_histograms
from trimtab_controller.observe.prometheus.pod_cgroups import CONTAINERS, POD_CGROUP
from trimtab_controller.observe.prometheus.promql import (
    SignalQuery,
    batch_queries,
    duration,
    matchers,
    optional_queries_for,
    pod_selector,
    signal_queries_for,
)
from trimtab_controller.observe.prometheus.scrape_detection import ScrapeProfile, adapt_to_scraping
from trimtab_controller.observe.prometheus.spelling import in_spellings

RECENT_SCRAPE_INTERVALS = 1.1
"""A rate counts only if the last scrape is at most this many intervals old; older windows understate it."""
PRESENCE_INTERVALS = 1.5
"""Scrape intervals for which an instance still counts after its last scrape, instead of the 5-minute lookback."""
LATENCY_COLUMNS = (Column.TTFT, Column.ITL, Column.ITL_MEAN, Column.QUANTILE, Column.MEAN)
TOKEN_LATENCY_SIGNALS = (Signal.TTFT, Signal.ITL, Signal.ITL_MEAN)
TOKEN_COUNTERS = {Column.PROMPT: "prompt_tokens_total", Column.ANSWER: "generation_tokens_total"}
GATEWAY_COUNTERS = {
    Column.OFFERED: "trimtab_gateway_arrivals_total",
    Column.ADMITTED: "trimtab_gateway_wait_seconds_count",
    Column.REFUSED: "trimtab_gateway_refused_total",
    Column.LATE: "trimtab_gateway_late_total",
}
LLM_MARKER_METRIC = "e2e_request_latency_seconds_count"
"""Servers that export it, as vLLM and SGLang do, count `TOKEN_COUNTERS` under the same prefix."""


@dataclass(frozen=True, slots=True)
class HistoryQueryBuilder:
    """A builder of one service's history queries. `seen` selects the series that show when instances were scraped."""

    policy: LoadPolicy
    preset: Preset | None
    scraping: ScrapeProfile
    seen: str

    def queries(self) -> dict[Column, str]:
        """Build the PromQL query for each history column."""
        interval = self.scraping.scrape_seconds or MINUTE / SCRAPES_PER_WINDOW
        key = self.policy.spec.instances.key
        recent = f"last_over_time({self.seen}[{duration(PRESENCE_INTERVALS * interval)}])"
        answered = " > 0" if self.seen.startswith("up{") else ""
        running = f"count(group by ({key}) ({recent}))"
        up = f"count(max by ({key}) ({recent}) > 0)" if answered else running
        # One millisecond less, because ranges in Prometheus 2 include both ends.
        last_round = f"count(group by ({key}) (last_over_time({self.seen}[{duration(interval - 0.001)}])))"
        instance_filter = f"and on ({key}) group by ({key}) ({recent})"
        window = self.policy.spec.signals.window
        full_window_filter = " ".join(
            f"and on () (last_over_time({self.seen}[{duration(scrapes * interval)}]{offset}){answered})"
            for scrapes, offset in ((RECENT_SCRAPE_INTERVALS, ""), (PRESENCE_INTERVALS, f" offset {duration(window)}"))
        )
        return (
            {Column.RUNNING: running, Column.SERVING: up, Column.LAST_ROUND: last_round}
            | self._signal_queries(instance_filter, full_window_filter)
            | self._token_rate_queries()
            | self._prefix_cache_queries()
            | self._gpu_queries(recent)
            | self._workload_queries(instance_filter)
            | self._gateway_queries()
        )

    def _gateway_queries(self) -> dict[Column, str]:
        """Build the queries for the gateways' admission control, counting a gateway that is scraped twice once."""
        if not self.policy.spec.queues_at_gateways:
            return {}
        where = matchers([{"policy": self.policy.key}])
        window = duration(self.policy.spec.signals.window)
        series = {column: f"rate({name}{{{where}}}[{window}])" for column, name in GATEWAY_COUNTERS.items()}
        series[Column.HELD] = f"trimtab_gateway_waiting_requests{{{where}}}"
        return {column: f"sum(max by (instance, reason) ({query}))" for column, query in series.items()}

    def _policy_with_scaling(self) -> LoadPolicy:
        """Return the policy with a default `scaling` section if it has none, so that demand signals are queried too."""
        spec = self.policy.spec
        rules = spec.scaling or Scaling(scaleTargetRef=ScaleTarget(name=self.policy.metadata.name))
        return self.policy.model_copy(update={"spec": spec.model_copy(update={"scaling": rules})})

    def _signal_queries(self, instance_filter: str, full_window_filter: str) -> dict[Column, str]:
        """Build the fleet-wide queries for request rate, queue length, errors, CPU and latency.

        Args:
            instance_filter: a PromQL suffix that keeps only this service's instances.
            full_window_filter: a PromQL suffix that keeps only fully scraped windows; others understate the rate.
        """
        wants = {
            signal_query.measurement: signal_query
            for signal_query in adapt_to_scraping(
                signal_queries_for(self._policy_with_scaling(), self.preset), self.scraping
            )
        }
        per_instance = {}
        for what, signal_query in wants.items():
            if not isinstance(what, Signal):
                continue
            query = f"({batch_queries([signal_query])[0].query})"
            per_instance[what] = f"({query} {instance_filter})" if signal_query.reads_namespace else query
        sums = ((Column.RATE, Signal.RATE), (Column.WAITING, Signal.QUEUE), (Column.IN_FLIGHT, Signal.IN_FLIGHT))
        by_column = {column: f"sum{per_instance[signal]}" for column, signal in sums if signal in per_instance}
        rate = per_instance.get(Signal.RATE, "")
        if rate:
            by_column[Column.RATE] += f" {full_window_filter}"
        if rate and Signal.ERRORS in per_instance:
            by_column[Column.FAILED] = (
                f"sum(({per_instance[Signal.ERRORS]} >= 0) * on ({self.policy.spec.instances.key}) {rate})"
            )
        if Signal.CPU in per_instance:
            by_column[Column.CPU] = f"avg{per_instance[Signal.CPU]}"
        slo = self.policy.spec.slo
        needs_response_time = slo.latency_applies or slo.assumes_token_targets  # there may be no token latencies
        for column in LATENCY_COLUMNS:
            signal = Signal(column.value)
            if signal in per_instance and (signal in TOKEN_LATENCY_SIGNALS or needs_response_time):
                by_column[column] = self._fleet_wide_query(wants[signal], per_instance[signal], rate)
        if Column.ITL in by_column:
            original = adapt_to_scraping(
                signal_queries_for(self._policy_with_scaling(), self.preset), self.scraping._replace(spellings=())
            )
            itl = next(signal_query for signal_query in original if signal_query.measurement is Signal.ITL)
            by_column[Column.PACE] = " or ".join(self._time_per_token_queries(itl)) or by_column[Column.ITL]
        return by_column

    def _time_per_token_queries(self, itl: SignalQuery) -> Iterator[str]:
        """Yield queries for the per-request time per output token: vLLM's histogram first, then the mean as a
        fallback.
        """
        for name in dict.fromkeys(re.findall(r"([a-zA-Z_:][\w:]*)_bucket", itl.template)):
            own = re.sub(r"[a-z_]+$", "request_time_per_output_token_seconds", name)
            quantile = f"histogram_quantile($quantile, sum by ($by, le) (rate({own}_bucket{{$selector}}[$window])))"
            mean = " / ".join(f"sum by ($by) (rate({name}_{part}{{$selector}}[$window]))" for part in ("sum", "count"))
            for template in (quantile, mean):
                spelled = in_spellings(template, itl.preset, self.scraping.spellings) if itl.preset else template
                yield self._fleet_wide_query(replace(itl, template=spelled), "", "")

    def _fleet_wide_query(self, signal_query: SignalQuery, per_instance: str, rate: str) -> str:
        """Aggregate a per-instance latency query over the fleet: exactly if possible, else as a rate-weighted mean."""
        key = self.policy.spec.instances.key
        has_only_sums = "sum by ($by" in signal_query.template and "max by ($by" not in signal_query.template
        if has_only_sums or sums_histograms(signal_query.template):
            names = ", ".join(sorted(self.policy.spec.instances.selector))
            by_service = replace(signal_query, template=signal_query.template.replace("$by", names))
            return f"max({batch_queries([by_service])[0].query})"
        if not rate:
            return f"avg({per_instance} >= 0)"
        return f"sum(({per_instance} >= 0) * on ({key}) {rate}) / sum({rate} and on ({key}) ({per_instance} >= 0))"

    def _token_rate_queries(self) -> dict[Column, str]:
        """Build the queries for input and output tokens per second, if the preset is for an LLM server."""
        by_column: dict[Column, str] = {}
        if self.preset is None:
            return by_column
        for llm in [
            name.removesuffix(LLM_MARKER_METRIC) for name in self.preset.requires if name.endswith(LLM_MARKER_METRIC)
        ]:
            for column, name in TOKEN_COUNTERS.items():
                template = f"sum by ($by) (rate({llm}{name}{{$selector}}[$window]))"
                by_column[column] = self._fleet_sum(SignalQuery(self.policy, Signal.RATE, template, self.preset.name))
        if self.policy.spec.role is Role.DECODE:  # its input tokens were computed elsewhere
            by_column.pop(Column.PROMPT, None)
        return by_column

    def _prefix_cache_queries(self) -> dict[Column, str]:
        """Build the queries for prefix cache lookups and hits, from the two terms of the preset's hit rate."""
        for hit_rate in optional_queries_for(self.policy, self.preset):
            if hit_rate.measurement is Signal.CACHE_HIT_RATE and hit_rate.preset is not None:
                hits, lookups = hit_rate.template.split(" / ")
                return {
                    Column.CACHE_QUERIES: self._fleet_sum(replace(hit_rate, template=lookups)),
                    Column.CACHE_HITS: self._fleet_sum(replace(hit_rate, template=hits)),
                }
        return {}

    def _fleet_sum(self, signal_query: SignalQuery) -> str:
        """Build the query for the sum of a per-instance measurement over the fleet."""
        return f"sum({batch_queries(adapt_to_scraping([signal_query], self.scraping))[0].query})"

    def _gpu_queries(self, instances: str) -> dict[Column, str]:
        """Build the query for GPUs per replica, if the series that `instances` selects name their pods."""
        if not is_keyed_by_pod(self.policy):
            return {}
        query = gpus_per_replica_query("$pods", instances, self.policy.spec.instances.key)
        return {Column.GPUS: self._limit_to_pods(query)}

    def _limit_to_pods(self, query: str) -> str:
        """Replace `$pods` with the matchers for the service's pods."""
        signal_query = SignalQuery(self.policy, Signal.CPU, query, pod_prefixes=self.scraping.pod_prefixes)
        return batch_queries([signal_query])[0].query

    def _workload_queries(self, instance_filter: str) -> dict[Column, str]:
        """Build the queries for CPU utilization and replica count, from Kubernetes' own metrics."""
        scaling = self.policy.spec.scaling
        recent = duration(2 * MINUTE)
        by_column = dict[Column, str]()
        if self.policy.spec.instances.key == "pod":
            window = duration(SCRAPES_PER_WINDOW * MINUTE)
            used, of_whole_pods = (
                f"rate(container_cpu_usage_seconds_total{{{series},$pods}}[{window}])"
                for series in (CONTAINERS, POD_CGROUP)
            )
            if self.scraping.pod_cgroups:
                used += f" or on (pod) {of_whole_pods}"
            requested = 'kube_pod_container_resource_requests{resource="cpu",$pods}'
            parts = (f"sum(max by (pod, container) ({part}) {instance_filter})" for part in (used, requested))
            if scaling is not None:
                by_column[Column.CPU_USED] = self._limit_to_pods(" / ".join(parts))
        if scaling is None or scaling.scaler != HPA:
            return by_column
        kind = scaling.scaleTargetRef.kind.lower()
        where = matchers([pod_selector(self.policy) | {kind: scaling.scaleTargetRef.name}])
        by_column[Column.ASKED] = f"max(last_over_time(kube_{kind}_status_replicas{{{where}}}[{recent}]))"
        return by_column
