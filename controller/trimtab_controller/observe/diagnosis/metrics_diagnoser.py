"""Explanations of the gaps in one tick's metrics. They become messages, and change no sample's value."""

import contextlib
import math
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from trimtab_common.errors import DependencyError
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.diagnosis.misreadings import CounterResetDetector
from trimtab_controller.observe.diagnosis.missing_metrics import diagnose_missing_metrics, suggest_selector_fix
from trimtab_controller.observe.diagnosis.unseen_wait import FullWorkersDetector
from trimtab_controller.observe.prometheus.client import SYSTEM
from trimtab_controller.observe.prometheus.pod_cgroups import reads_kubelet
from trimtab_controller.observe.prometheus.promql import (
    SignalQuery,
)
from trimtab_controller.observe.prometheus.query_runner import QueryRunner
from trimtab_controller.observe.prometheus.series_matching import (
    PolicyMetrics,
    has_requests,
    missing_metrics_message,
    selector_text,
)

SELECTOR_HINT_TTL_SECONDS = 300.0
"""How long a selector hint is reused, and the cap on the backoff between diagnoses that find nothing."""
DIAGNOSIS_TTL_SECONDS = 60.0
"""How long a diagnosis of targets or window is reused. Shorter notices a fix sooner but costs more queries."""


class _Diagnosis(NamedTuple):
    """A cached diagnosis of missing request metrics: when they went missing, the expiry, cause and selector hint."""

    since: float
    until: float = -math.inf
    cause: str = ""
    selector_hint: str = ""


class MetricsDiagnoser:
    """The diagnosis of the metrics that were read from one Prometheus server."""

    def __init__(self) -> None:
        self._diagnoses: dict[str, _Diagnosis] = {}
        self._warned_of_unknown_age: set[str] = set()
        self._full_workers = FullWorkersDetector()
        self._counter_resets = CounterResetDetector()

    def diagnose(self, runner: QueryRunner, queries: Mapping[str, Sequence[SignalQuery]]) -> None:
        """Add the cause of each gap to the runner's metrics, and report the gaps as problems."""
        for key, policy_queries in queries.items():
            policy = policy_queries[0].policy
            metrics = runner.metrics[key]
            self._find_cause(runner, policy_queries)
            messages = (
                _explain_missing_metrics(policy, metrics),
                self._warn_once_of_unknown_age(policy, metrics),
                _explain_unlabelled(policy_queries, metrics),
            )
            runner.problems += [Problem(SYSTEM, message, policy=key) for message in messages if message]
        self._full_workers.detect(runner, queries)
        self._counter_resets.detect(runner, queries)

    def retain_only(self, kept: Collection[str]) -> None:
        """Forget every policy whose key is not in `kept`."""
        retain_only(kept, self._diagnoses)
        self._warned_of_unknown_age.intersection_update(kept)
        self._full_workers.retain_only(kept)
        self._counter_resets.retain_only(kept)

    def _find_cause(self, runner: QueryRunner, queries: Sequence[SignalQuery]) -> None:
        """Record why a policy has no request metrics, caching the result because it costs unbatched queries."""
        policy = queries[0].policy
        metrics = runner.metrics[policy.key]
        # A failed scrape ends a metric's series at once, while its rate lasts for another window.
        is_complete = has_requests(queries, metrics) and not metrics.missing
        if metrics.problem is not None or metrics.failed or is_complete:
            self._diagnoses.pop(policy.key, None)
            return
        diagnosis = self._diagnoses.get(policy.key, _Diagnosis(runner.at))
        if runner.at >= diagnosis.until:
            diagnosis = self._diagnoses[policy.key] = _renew_diagnosis(runner, policy, diagnosis)
        metrics.cause = diagnosis.cause
        metrics.selector_hint = diagnosis.selector_hint

    def _warn_once_of_unknown_age(self, policy: LoadPolicy, metrics: PolicyMetrics) -> str:
        """Return a warning the first time that a policy's samples cannot be dated, and otherwise an empty string."""
        if not metrics.age_unknown or policy.key in self._warned_of_unknown_age:
            return ""
        self._warned_of_unknown_age.add(policy.key)
        return f"age unknown: no `up` series for {selector_text(policy)}, so its samples are treated as fresh"


def _renew_diagnosis(runner: QueryRunner, policy: LoadPolicy, previous: _Diagnosis) -> _Diagnosis:
    """Query the policy's targets, window and selector. What a failed query leaves open keeps its previous answer."""
    cause = previous.cause
    selector_hint = previous.selector_hint
    with contextlib.suppress(DependencyError):
        cause = diagnose_missing_metrics(policy, runner.run_diagnostic, lambda: runner.server.targets(runner.deadline))
        may_be_misspelled = not cause and not runner.metrics[policy.key].names()
        selector_hint = suggest_selector_fix(policy, runner.run_diagnostic) if may_be_misspelled else ""
    if cause:
        ttl_seconds = DIAGNOSIS_TTL_SECONDS
    elif selector_hint:
        ttl_seconds = SELECTOR_HINT_TTL_SECONDS
    else:  # an inconclusive diagnosis may be due to a failed scrape or query, so retry it with backoff
        ttl_seconds = min(runner.at - previous.since, SELECTOR_HINT_TTL_SECONDS)
    return _Diagnosis(previous.since, runner.at + ttl_seconds, cause, selector_hint)


def expected_problems(policy: LoadPolicy, metrics: PolicyMetrics, ready_pods: int | None) -> set[Problem]:
    """Return the problems that are normal for a service while it is scaled to zero or starts again."""
    if not policy.spec.sleeps or ready_pods != 0:
        return set()
    return {Problem(SYSTEM, _explain_missing_metrics(policy, metrics), policy=policy.key)}


def _explain_missing_metrics(policy: LoadPolicy, metrics: PolicyMetrics) -> str:
    """Say why there are no request metrics, or which of the preset's are missing; empty if neither applies."""
    if metrics.cause:
        return f"no request metrics for {selector_text(policy)}: {metrics.cause}"
    return missing_metrics_message(policy, metrics) if metrics.missing else ""


def _explain_unlabelled(signal_queries: Sequence[SignalQuery], metrics: PolicyMetrics) -> str:
    """Say which signals are missing for lack of a `container` label; return an empty string if none is."""
    instances = metrics.unlabelled & metrics.names()
    missing = [
        signal_query.measurement.value
        for signal_query in signal_queries
        if reads_kubelet(signal_query)
        and signal_query.measurement not in metrics.failed
        and instances.isdisjoint(metrics.values.get(signal_query.measurement, ()))
    ]
    if not instances or not missing:
        return ""
    return (
        f"{' and '.join(missing)} missing for {len(instances)} instances, such as {min(instances)}: the kubelet's "
        "series have no `container` label. Reading whole pods instead needs the pod's cgroup series (for CPU, two "
        "minutes of it), kube_pod_container_info from kube-state-metrics, and a limit or request on every container. "
        "To do without a signal, set it to null in spec.signals"
    )
