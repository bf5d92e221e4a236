"""The per-tick snapshot, read from Prometheus, Kubernetes and Redis in parallel so that each can fail alone."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeVar

import redis

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_controller.clients.deadline import BackgroundCall, Deadline
from trimtab_controller.clients.kube import KubeApi
from trimtab_controller.clients.redis import SYSTEM as REDIS
from trimtab_controller.errors import DependencyError, as_dependency_error
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.sample import Sample, Signal
from trimtab_controller.model.snapshot import Instance, Known, NotAsked, Reading, ServiceSnapshot, Snapshot, Unknown
from trimtab_controller.model.state import read_only
from trimtab_controller.observe.canary_pods import (
    NO_WORKLOADS,
    Pods,
    Workload,
    find_canary_pods,
    instances_outside_workload,
    scaled_workloads,
)
from trimtab_controller.observe.endpoints import SERVICE_LABEL, is_endpoint_allowed, render_endpoint, strip_port
from trimtab_controller.observe.kubernetes import (
    KUBERNETES_OFF_REASON,
    KubeView,
    ReadyPods,
    needs_kubernetes,
    read_kubernetes,
    read_pods,
    unknown_view,
)
from trimtab_controller.observe.optional_signals import fresh_optional_signals
from trimtab_controller.observe.pods import Pod
from trimtab_controller.observe.prometheus import SYSTEM as PROMETHEUS
from trimtab_controller.observe.promql import SignalQuery, is_keyed_by_pod
from trimtab_controller.observe.redis import RedisView, read_redis, unknown_redis
from trimtab_controller.observe.series_matching import DEFAULT_SCRAPE_INTERVAL_SECONDS, PolicyMetrics, classify_samples
from trimtab_controller.observe.signal_reader import MetricsReader, MetricsResult, failed_metrics
from trimtab_controller.observe.sleeping import SleepingServers
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.scaler.api_types import SYSTEM as KUBERNETES
from trimtab_controller.settings import Settings

T = TypeVar("T")
Views = tuple[dict[str, T], list[Problem]]
"""Results by policy key, and the problems encountered."""

_JOIN_MARGIN_SECONDS = 0.25
"""Readers stop this long before the deadline, which leaves time to collect their partial results."""


class Observer:
    """The reader that combines Prometheus, Kubernetes and Redis into a snapshot.

    Args:
        settings: where Prometheus is, its credentials and limits.
        kube: the API server; None when it is switched off.
        redis: a client with `decode_responses=True`.
    """

    def __init__(
        self, settings: Settings, *, kube: KubeApi | None, redis: redis.Redis, clock: Clock = SYSTEM_CLOCK
    ) -> None:
        self._metrics = MetricsReader(settings, clock)
        self._kube = kube
        self._redis = redis
        self.ready = ReadyPods()
        self._sleeping = SleepingServers()
        self._scaled: dict[str, frozenset[Workload]] = {}
        """The workloads that each policy scales, kept because a tick may cover only some policies."""
        self.own: Collection[str] = ()
        """The policies whose state need not be read, as this replica has written it."""
        self._metrics_call: BackgroundCall[MetricsResult] = BackgroundCall(PROMETHEUS, clock)
        self._kube_call: BackgroundCall[Views[KubeView]] = BackgroundCall(KUBERNETES, clock)
        self._pods_call: BackgroundCall[dict[str, Reading[Pods]]] = BackgroundCall(KUBERNETES, clock)
        self._redis_call: BackgroundCall[Views[RedisView]] = BackgroundCall(REDIS, clock)

    def observe(self, policies: Sequence[LoadPolicy], at: float, deadline: Deadline) -> Snapshot:
        """Read a snapshot of the policies at Unix time `at`. Outages are recorded in the snapshot, not raised."""
        policies = tuple(policies)
        if not policies:
            return Snapshot(at, read_only({}))
        reader_deadline = Deadline(
            deadline.at - min(_JOIN_MARGIN_SECONDS, deadline.remaining_seconds() / 4), deadline.clock
        )
        kube = self._kube
        self._metrics_call.start(lambda: self._metrics.read(policies, at, reader_deadline))
        uses_kubernetes = kube is not None and any(map(needs_kubernetes, policies))
        if kube is not None and uses_kubernetes:
            self._kube_call.start(lambda: read_kubernetes(kube, policies, reader_deadline))
        self._redis_call.start(lambda: read_redis(self._redis, policies, self.own, now=at))
        published, redis_problems = _result_or_fallback(
            self._redis_call, deadline, partial(_unknown_views, policies, unknown_redis)
        )
        views = _without_kubernetes(policies)
        kube_problems = list[Problem]()
        if uses_kubernetes:
            views, kube_problems = _result_or_fallback(
                self._kube_call, deadline, partial(_unknown_views, policies, unknown_view)
            )
        metrics = _result_or_fallback(self._metrics_call, deadline, partial(failed_metrics, policies))
        canaries = self._find_canaries(policies, metrics, views, reader_deadline)
        warnings: list[Problem] = []
        services = {}
        for policy in policies:
            key = policy.key
            answers = metrics, views[key], published[key]
            services[key] = self._build_service_snapshot(
                policy, at, *answers, canary_pods=canaries.get(key, ()), problems=warnings
            )
        problems = dict.fromkeys([*metrics.problems, *warnings, *kube_problems, *redis_problems])
        systems = (PROMETHEUS, REDIS, *((KUBERNETES,) if uses_kubernetes else ()))
        states = read_only({key: view.state for key, view in published.items()})
        return Snapshot(at, read_only(services), tuple(problems), systems, states)

    def retain_only(self, kept: Collection[str]) -> None:
        """Drop the cached state of every policy whose key is not in `kept`."""
        self._metrics.retain_only(kept)
        self.ready.retain_only(kept)
        self._sleeping.retain_only(kept)
        self._scaled = {policy: workloads for policy, workloads in self._scaled.items() if policy in kept}

    def close(self) -> None:
        """Close the Prometheus connections. The Kubernetes and Redis clients belong to the caller."""
        self._metrics.close()

    def _find_canaries(
        self, policies: Sequence[LoadPolicy], metrics: MetricsResult, views: Mapping[str, KubeView], deadline: Deadline
    ) -> dict[str, Pods | None]:
        """Return, by policy key, the pods that share the policy's Service but belong to no scaled workload."""

        def read(namespaces: Collection[str]) -> Mapping[str, Reading[Pods]]:
            """List the pods of the namespaces in a background thread, within the deadline."""
            kube = self._kube
            if kube is None:
                return dict.fromkeys(namespaces, NotAsked())
            self._pods_call.start(lambda: read_pods(kube, namespaces, deadline))
            return _result_or_fallback(
                self._pods_call, deadline, lambda error: dict.fromkeys(namespaces, Unknown(error.message))
            )

        for policy in policies:
            before = self._scaled.get(policy.key, NO_WORKLOADS)
            self._scaled[policy.key] = scaled_workloads(policy, views[policy.key], before)
        scaled = {workload for workloads in self._scaled.values() for workload in workloads}
        return find_canary_pods(policies, metrics.policies, views, scaled, read)

    def _build_service_snapshot(
        self,
        policy: LoadPolicy,
        at: float,
        answer: MetricsResult,
        kube: KubeView,
        published: RedisView,
        *,
        canary_pods: Pods | None,
        problems: list[Problem],
    ) -> ServiceSnapshot:
        """Combine one policy's Prometheus, Kubernetes and Redis readings, appending any warnings to `problems`."""
        # Popped to free memory: a large fleet's raw metrics are as big as the snapshot built from them.
        metrics = answer.policies.pop(policy.key)
        pods = Known((*kube.pods.value, *canary_pods)) if canary_pods and isinstance(kube.pods, Known) else kube.pods
        try:
            instances = build_instances(
                policy, answer.signal_queries[policy.key], metrics, replace(kube, pods=pods), at
            )
            instances = self._sleeping.mark(policy.key, instances, metrics)
            complete_list = canary_pods is not None and is_instance_list_complete(policy, metrics, kube)
            problem = metrics.problem
            warnings = (
                warn_disallowed_addresses(policy, metrics, instances),
                warn_unrouted_pods(policy, metrics, kube, at),
                warn_multiple_addresses(policy, metrics),
            )
            problems += [Problem(PROMETHEUS, text, policy=policy.key) for text in warnings if text]
        except Exception as error:  # noqa: BLE001 - only this policy loses data
            instances = ()
            complete_list = False
            problem = as_dependency_error(PROMETHEUS, error).message
        canaries = {pod.name for pod in canary_pods or ()}
        return ServiceSnapshot(
            policy=policy.key,
            at=at,
            instances=instances,
            metrics_problem=problem,
            instances_complete=complete_list,
            hpa=kube.hpa,
            scale=kube.scale,
            published=published.published,
            queue=published.queue,
            callers=published.callers,
            admission=published.admission,
            client_errors=published.client_errors,
            scraped_every=metrics.scrape_seconds,
            others=frozenset(instance.name for instance in instances if instance.pod in canaries),
            ready_pods=self.ready.learn(policy.key, kube, instances),
        )


def _without_kubernetes(policies: Sequence[LoadPolicy]) -> dict[str, KubeView]:
    """Build the views used when Kubernetes is disabled: no pods, and an unknown autoscaler and scale."""
    off = ((policy.key, unknown_view(policy, KUBERNETES_OFF_REASON)) for policy in policies)
    return {key: KubeView(view.hpa, view.scale) for key, view in off}


def _result_or_fallback(call: BackgroundCall[T], deadline: Deadline, fallback: Callable[[DependencyError], T]) -> T:
    """Wait for a background call and return its result, or `fallback(error)` if it fails or times out."""
    try:
        return call.result(deadline)
    except Exception as error:  # noqa: BLE001 - a malformed response can raise anything
        return fallback(as_dependency_error(call.system, error))


def _unknown_views(
    policies: Sequence[LoadPolicy], view: Callable[[LoadPolicy, str], T], error: DependencyError
) -> Views[T]:
    """Build an "unknown" view for every policy, and one problem, after a reader has failed."""
    return {policy.key: view(policy, str(error)) for policy in policies}, [Problem(error.system, error.message)]


def build_instances(
    policy: LoadPolicy, queries: tuple[SignalQuery, ...], metrics: PolicyMetrics, kube: KubeView, at: float
) -> tuple[Instance, ...]:
    """Build a policy's instances, sorted by name, by joining its metric series with its pods.

    If instances are keyed by pod name and the pods are known, series of deleted pods are dropped and pods without
    series are included. Otherwise pods are matched by IP address. Series with a disallowed address are dropped.
    """
    pods = kube.pods.value if isinstance(kube.pods, Known) else ()
    keyed_by_pod = is_keyed_by_pod(policy)
    pod_of = {pod.name if keyed_by_pod else pod.ip: pod for pod in pods}
    names = metrics.names()
    if keyed_by_pod and isinstance(kube.pods, Known):
        names = {name for name in names if name in pod_of}
        if kube.selected:
            names |= {pod.name for pod in pods}
    rules = policy.spec.instances
    instances = []
    samples = classify_samples(queries, metrics, names, at)
    template = rules.endpoint
    selector = rules.selector
    key = rules.key
    uses_kubernetes = not isinstance(kube.pods, NotAsked)
    for name in sorted(names):
        pod = pod_of.get(name) or (None if keyed_by_pod else pod_of.get(strip_port(name)))
        labels = {**selector, key: name, **metrics.labels.get(name, {})}
        endpoint = render_endpoint(template, labels, pod.ip if pod else None)
        if endpoint is not None and not is_endpoint_allowed(
            policy, endpoint, labels, pod, uses_kubernetes=uses_kubernetes
        ):
            if pod is None and not isinstance(kube.pods, Unknown):
                continue
            endpoint = None
        optional = fresh_optional_signals(policy, metrics, name, at)
        instances.append(_build_instance(name, endpoint, pod, samples[name], optional))
    return tuple(instances)


def warn_disallowed_addresses(policy: LoadPolicy, metrics: PolicyMetrics, instances: Iterable[Instance]) -> str | None:
    """Return a warning about instances that were dropped because their address is not allowed, or None."""
    dropped = sorted(metrics.names() - {instance.name for instance in instances})
    if not dropped or (is_keyed_by_pod(policy) and not policy.spec.instances.allow):  # the rest are deleted pods
        return None
    where = "in instances.allow" if policy.spec.instances.allow else "a pod's; list other addresses in instances.allow"
    return f"{len(dropped)} instances left out, such as {dropped[0]}: their address is not {where}"


def warn_multiple_addresses(policy: LoadPolicy, metrics: PolicyMetrics) -> str | None:
    """Return a warning about instances that are scraped at several addresses but routed to only one, or None."""
    name, addresses = next(iter(metrics.addresses.items()), ("", ()))
    if not addresses:
        return None
    return (
        f"{len(metrics.addresses)} instances are scraped at several addresses, "
        f"such as {name} at {' and '.join(addresses[:2])}: "
        f"requests go to {addresses[0]} only. If these are separate servers, "
        "set instances.key to a label that distinguishes them, "
        f"such as instance, not {policy.spec.instances.key}"
    )


def warn_unrouted_pods(policy: LoadPolicy, metrics: PolicyMetrics, kube: KubeView, at: float) -> str | None:
    """Return a warning about pods that match the selector but get no traffic, being of another workload, or None."""
    scaling = policy.spec.scaling
    if scaling is None or SERVICE_LABEL in policy.spec.instances.selector:
        return None
    # Ignore deleted pods, whose series linger for a scrape interval or, in some stores, for minutes.
    since = at - 1.5 * (metrics.scrape_seconds or DEFAULT_SCRAPE_INTERVAL_SECONDS)
    others = {
        name for name in instances_outside_workload(policy, metrics, kube) if (metrics.newest(name) or 0.0) >= since
    }
    if not others:
        return None
    return (
        f"{len(others)} pods that instances.selector finds get no requests, such as {min(others)}: they are not of "
        f"{scaling.scaleTargetRef.kind} {scaling.scaleTargetRef.name}. If they serve the same model, "
        "as a canary does, select by the label "
        "`service`; else narrow the selector"
    )


def is_instance_list_complete(policy: LoadPolicy, metrics: PolicyMetrics, kube: KubeView) -> bool:
    """Return whether the instance list is authoritative, so that an unlisted instance can be treated as removed.

    Without Kubernetes an empty list proves nothing: Prometheus may have just started or lost its targets.
    """
    if isinstance(kube.pods, Known) and kube.selected and is_keyed_by_pod(policy):
        return True
    return metrics.problem is None and bool(metrics.names()) and isinstance(kube.pods, Known | NotAsked)


def _build_instance(
    name: str, endpoint: str | None, pod: Pod | None, signals: Mapping[Signal, Sample], optional: Mapping[Signal, float]
) -> Instance:
    """Build an `Instance` from its samples, adding the pod's status if the pod is known."""
    if pod is None:
        return Instance(name, endpoint, signals, optional_signals=optional)
    return Instance(
        name, endpoint, signals, pod.ready, pod.uid, pod.terminating, pod.created_at, pod.ready_at, pod.name, optional
    )
