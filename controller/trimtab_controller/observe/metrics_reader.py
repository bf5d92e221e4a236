"""Reading of all policies' metrics at one instant, from their Prometheus servers in parallel."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_common.deadline import BackgroundCall, Deadline
from trimtab_common.errors import DependencyError, as_dependency_error
from trimtab_common.policy.schema import LoadPolicy
from trimtab_common.settings import Settings
from trimtab_controller.model.problem import Problem
from trimtab_controller.observe.diagnosis.metrics_diagnoser import MetricsDiagnoser
from trimtab_controller.observe.prometheus.client import SYSTEM, PrometheusServer
from trimtab_controller.observe.prometheus.clock_skew import ClockSkew
from trimtab_controller.observe.prometheus.former_rate import read_former_rates
from trimtab_controller.observe.prometheus.promql import (
    SignalQuery,
)
from trimtab_controller.observe.prometheus.query_runner import QueryRunner, ServerState
from trimtab_controller.observe.prometheus.series_matching import (
    PolicyMetrics,
)
from trimtab_controller.observe.prometheus.signal_reader import SignalReader, default_queries
from trimtab_controller.observe.skew_reader import MEASURED_SKEW, SkewReader


@dataclass(slots=True)
class MetricsResult:
    """Each policy's raw metrics and the queries that produced them, by policy key, and the problems encountered."""

    policies: dict[str, PolicyMetrics] = field(default_factory=dict)
    signal_queries: dict[str, tuple[SignalQuery, ...]] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)


class MetricsReader:
    """The reader of all policies' signals, which runs each distinct query once per server and tick.

    Servers are queried in parallel and each server's queries in sequence, so a hung server costs one timeout per tick.
    """

    def __init__(self, settings: Settings, clock: Clock = SYSTEM_CLOCK, skew: SkewReader = MEASURED_SKEW) -> None:
        self._skew = skew
        self._clock = clock
        self._settings = settings
        self._servers: dict[str, _Server] = {}

    def read(self, policies: Sequence[LoadPolicy], at: float, deadline: Deadline) -> MetricsResult:
        """Query all policies' metrics at Unix time `at`. Server failures are returned as problems, not raised."""
        answer = MetricsResult()
        by_url = defaultdict[str, list[LoadPolicy]](list)
        for policy in policies:
            by_url[self._url_of(policy)].append(policy)
        self._drop_idle(by_url)
        for url, server_policies in by_url.items():
            if url not in self._servers:
                client = PrometheusServer(url, self._settings, self._clock)
                skew = self._skew.track_server(client)
                self._servers[url] = _Server(client, BackgroundCall(SYSTEM, self._clock), skew)
            server = self._servers[url]
            server.call.start(partial(server.read, server_policies, at, deadline))
        for url, server_policies in by_url.items():
            server = self._servers[url]
            try:
                part = server.call.result(deadline)
            except Exception as error:  # noqa: BLE001 - one server's failure must not affect the others
                failed = as_dependency_error(SYSTEM, error)
                part = failed_metrics(server_policies, type(failed)(SYSTEM, f"{url}: {failed.message}"))
                for key, metrics in part.policies.items():
                    metrics.scrape_seconds = server.signals.scrape_seconds(key)
            answer.policies |= part.policies
            answer.signal_queries |= part.signal_queries
            is_shared = self._is_shared(url)
            answer.problems += [each if is_shared else each.limited_to(part.policies) for each in part.problems]
        return answer

    def read_former_rates(self, policy: LoadPolicy, at: float, deadline: Deadline) -> Mapping[str, float] | None:
        """Run `former_rate.read_former_rates` for a policy that has just been read."""
        server = self._servers[self._url_of(policy)]
        scraping = server.signals.scrape_profile(policy.key)
        return read_former_rates(server.client, policy, scraping, at - server.skew.seconds, deadline)

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the cached state of every policy whose key is not in `kept`."""
        for server in self._servers.values():
            server.signals.retain_only(kept)
            server.diagnoser.retain_only(kept)

    def close(self) -> None:
        """Close the connections that are not in use."""
        self._drop_idle({}, max_spare=0)

    def reads_shared_server(self, policy: LoadPolicy) -> bool:
        """Return whether a policy's metrics come from `--prometheus-url`."""
        return policy.spec.has_signals and self._is_shared(self._url_of(policy))

    def _is_shared(self, url: str) -> bool:
        return url == self._settings.prometheus_url.rstrip("/")

    def _url_of(self, policy: LoadPolicy) -> str:
        return (policy.spec.signals.prometheus or self._settings.prometheus_url).rstrip("/")

    def _drop_idle(self, by_url: Mapping[str, object], max_spare: int = 8) -> None:
        """Close clients of servers that are not in `by_url`, once there are too many.

        Some spares are kept, because a tick may cover only some of the policies.
        """
        for url in [url for url in self._servers if url not in by_url]:
            if len(self._servers) > 2 * len(by_url) + max_spare and not self._servers[url].call.busy():
                self._servers.pop(url).client.close()


@dataclass(slots=True)
class _Server:
    """One Prometheus server, and what is remembered about it between ticks."""

    client: PrometheusServer
    call: BackgroundCall[MetricsResult]
    skew: ClockSkew
    state: ServerState = field(default_factory=ServerState)
    signals: SignalReader = field(default_factory=SignalReader)
    diagnoser: MetricsDiagnoser = field(default_factory=MetricsDiagnoser)

    def read(self, policies: Sequence[LoadPolicy], at: float, deadline: Deadline) -> MetricsResult:
        """Read the policies' signals at the controller's Unix time `at`, whatever the server's clock says."""
        result = self._read_at(policies, at - self.skew.seconds, deadline)
        if not self.state.unresponsive and self.skew.update(deadline):
            # What was detected and diagnosed so far rests on queries for the wrong time.
            self.signals = SignalReader()
            self.diagnoser = MetricsDiagnoser()
            result = self._read_at(policies, at - self.skew.seconds, deadline)
        self.skew.translate_sample_times(result.policies.values())
        result.problems += self.skew.list_problems()
        return result

    def _read_at(self, policies: Sequence[LoadPolicy], at: float, deadline: Deadline) -> MetricsResult:
        """Read the policies' signals at the server's Unix time `at`, and then explain any that are missing."""
        metrics = {policy.key: PolicyMetrics() for policy in policies}
        runner = QueryRunner(self.client, at, deadline, metrics, self.state)
        try:
            self.client.reload_credentials()
        except DependencyError as error:
            runner.down = error
        queries = self.signals.read(runner, policies)
        if runner.down is None:
            self.signals.fill_gaps(runner, queries)
            self.signals.read_optional(runner, policies)
            self.diagnoser.diagnose(runner, queries)
        return MetricsResult(metrics, queries, runner.finish())


def failed_metrics(policies: Sequence[LoadPolicy], error: DependencyError) -> MetricsResult:
    """Build a result in which every query of every policy has failed with the given error."""
    answer = MetricsResult(problems=[Problem(error.system, error.message)])
    for policy in policies:
        answer.signal_queries[policy.key] = default_queries(policy)
        answer.policies[policy.key] = PolicyMetrics()
        for signal_query in answer.signal_queries[policy.key]:
            answer.policies[policy.key].fail(signal_query.measurement, error.message)
    return answer
