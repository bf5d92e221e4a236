"""One tick's view of the world: the three readers side by side, each failing or hanging alone."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from sys import intern
from typing import TypeVar
from urllib.parse import urlsplit

import redis

from trimtab._clock import SYSTEM_CLOCK, Clock
from trimtab_controller.clients.deadline import Background, Deadline
from trimtab_controller.clients.kube import KubeApi
from trimtab_controller.clients.redis import SYSTEM as REDIS
from trimtab_controller.errors import DependencyError, unreadable
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.sample import Sample, Signal
from trimtab_controller.model.snapshot import Instance, Known, NotAsked, Reading, ServiceSnapshot, Snapshot, Unknown
from trimtab_controller.model.state import read_only
from trimtab_controller.observe.canary_pods import NOTHING, SERVICE, Pods, Workload, beside, host, others_of, scaled_by
from trimtab_controller.observe.kubernetes import (
    OFF,
    KubeView,
    ReadyPods,
    needs_kubernetes,
    read_kubernetes,
    read_pods,
    unknown_view,
)
from trimtab_controller.observe.pods import Pod
from trimtab_controller.observe.prometheus import SYSTEM as PROMETHEUS
from trimtab_controller.observe.promql import Want, names_pods, template_labels
from trimtab_controller.observe.redis import RedisView, read_redis, unknown_redis
from trimtab_controller.observe.series_matching import DEFAULT_EVERY, PolicyMetrics, samples_of
from trimtab_controller.observe.signal_reader import MetricsAnswer, MetricsReader, unanswered
from trimtab_controller.observe.sleeping import SleepingServers
from trimtab_controller.policy.address import is_within
from trimtab_controller.policy.schema import LoadPolicy
from trimtab_controller.scaler.api_types import SYSTEM as KUBERNETES
from trimtab_controller.settings import Settings

T = TypeVar("T")
Views = tuple[dict[str, T], list[Problem]]
"""By policy key, and one line for each thing that is wrong."""

_JOIN_SECONDS = 0.25  # the readers keep the deadline themselves; the join waits a little longer, to hear what they say
_HOST_OR_PORT = re.compile(r"([A-Za-z0-9_]([A-Za-z0-9_.-]{0,251}[A-Za-z0-9_])?|\[[0-9A-Fa-f:]+\])(:[0-9]{1,5})?")
_URL = re.compile(rf"https?://{_HOST_OR_PORT.pattern}(/[A-Za-z0-9_./-]{{0,200}})?")
LINK_LOCAL = "169.254.0.0/16"
"""Where clouds tell a machine its credentials; no model server is there."""


class Observer:
    """Reads Prometheus, Kubernetes and Redis.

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
        """What each policy scales: not every tick has all of them."""
        self.own: Collection[str] = ()
        """The policies whose state need not be read, as this replica has written it."""
        self._metrics_call: Background[MetricsAnswer] = Background(PROMETHEUS, clock)
        self._kube_call: Background[Views[KubeView]] = Background(KUBERNETES, clock)
        self._pods_call: Background[dict[str, Reading[Pods]]] = Background(KUBERNETES, clock)
        self._redis_call: Background[Views[RedisView]] = Background(REDIS, clock)

    def observe(self, policies: Sequence[LoadPolicy], at: float, deadline: Deadline) -> Snapshot:
        """The snapshot at the instant `at`, seconds since the epoch. An outage is a value in it, not an exception."""
        policies = tuple(policies)
        if not policies:
            return Snapshot(at, read_only({}))
        readers = Deadline(deadline.at - min(_JOIN_SECONDS, deadline.remaining_seconds() / 4), deadline.clock)
        kube = self._kube
        self._metrics_call.start(lambda: self._metrics.read(policies, at, readers))
        asks_kubernetes = kube is not None and any(map(needs_kubernetes, policies))
        if kube is not None and asks_kubernetes:
            self._kube_call.start(lambda: read_kubernetes(kube, policies, readers))
        self._redis_call.start(lambda: read_redis(self._redis, policies, self.own))
        published, redis_problems = _heard(self._redis_call, deadline, partial(_unknown, policies, unknown_redis))
        views, kube_problems = _without_kubernetes(policies), list[Problem]()
        if asks_kubernetes:
            views, kube_problems = _heard(self._kube_call, deadline, partial(_unknown, policies, unknown_view))
        metrics = _heard(self._metrics_call, deadline, partial(unanswered, policies))
        others = self._beside(policies, metrics, views, readers)
        left_out: list[Problem] = []
        services = {}
        for policy in policies:
            key = policy.key
            answers = metrics, views[key], published[key]
            services[key] = self._service(policy, at, *answers, beside=others.get(key, ()), problems=left_out)
        problems = dict.fromkeys([*metrics.problems, *left_out, *kube_problems, *redis_problems])
        systems = (PROMETHEUS, REDIS, *((KUBERNETES,) if asks_kubernetes else ()))
        states = read_only({key: view.state for key, view in published.items()})
        return Snapshot(at, read_only(services), tuple(problems), systems, states)

    def forget(self, kept: Collection[str]) -> None:
        """Drop what is remembered of other policies."""
        self._metrics.forget(kept)
        self.ready.forget(kept)
        self._sleeping.forget(kept)
        self._scaled = {policy: workloads for policy, workloads in self._scaled.items() if policy in kept}

    def close(self) -> None:
        """Close what this observer opened; the clients it was given are their owner's."""
        self._metrics.close()

    def _beside(
        self, policies: Sequence[LoadPolicy], metrics: MetricsAnswer, views: Mapping[str, KubeView], deadline: Deadline
    ) -> dict[str, Pods | None]:
        def read(namespaces: Collection[str]) -> Mapping[str, Reading[Pods]]:
            kube = self._kube
            if kube is None:
                return dict.fromkeys(namespaces, NotAsked())
            self._pods_call.start(lambda: read_pods(kube, namespaces, deadline))
            return _heard(self._pods_call, deadline, lambda error: dict.fromkeys(namespaces, Unknown(error.message)))

        for policy in policies:
            before = self._scaled.get(policy.key, NOTHING)
            self._scaled[policy.key] = scaled_by(policy, views[policy.key], before)
        scaled = {workload for workloads in self._scaled.values() for workload in workloads}
        return beside(policies, metrics.policies, views, scaled, read)

    def _service(
        self,
        policy: LoadPolicy,
        at: float,
        answer: MetricsAnswer,
        kube: KubeView,
        published: RedisView,
        *,
        beside: Pods | None,
        problems: list[Problem],
    ) -> ServiceSnapshot:
        # Not needed any more: a large fleet's are as large as all that is made of them.
        metrics = answer.policies.pop(policy.key)
        pods = Known((*kube.pods.value, *beside)) if beside and isinstance(kube.pods, Known) else kube.pods
        try:
            instances = instances_of(policy, answer.wants[policy.key], metrics, replace(kube, pods=pods), at)
            instances = self._sleeping.mark(policy.key, instances, metrics)
            complete_list, problem = beside is not None and complete(policy, metrics, kube), metrics.problem
            remarks = (
                strangers(policy, metrics, instances),
                unserved(policy, metrics, kube, at),
                several(policy, metrics),
            )
            problems += [Problem(PROMETHEUS, text, policy=policy.key) for text in remarks if text]
        except Exception as error:  # noqa: BLE001 - missing data for this policy, and for no other one
            instances, complete_list, problem = (), False, unreadable(PROMETHEUS, error).message
        canaries = {pod.name for pod in beside or ()}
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
            client_errors=published.client_errors,
            scraped_every=metrics.every,
            others=frozenset(instance.name for instance in instances if instance.pod in canaries),
            ready_pods=self.ready.learn(policy.key, kube, instances),
        )


def _without_kubernetes(policies: Sequence[LoadPolicy]) -> dict[str, KubeView]:
    """Instances come from the series alone, and there is no HPA to steer."""
    off = ((policy.key, unknown_view(policy, OFF)) for policy in policies)
    return {key: KubeView(view.hpa, view.scale) for key, view in off}


def _heard(call: Background[T], deadline: Deadline, otherwise: Callable[[DependencyError], T]) -> T:
    """What one reader says. Whatever stops it, the others are heard."""
    try:
        return call.result(deadline)
    except Exception as error:  # noqa: BLE001 - it may be any answer that cannot be read
        return otherwise(unreadable(call.system, error))


def _unknown(policies: Sequence[LoadPolicy], view: Callable[[LoadPolicy, str], T], why: DependencyError) -> Views[T]:
    return {policy.key: view(policy, str(why)) for policy in policies}, [Problem(why.system, why.message)]


def instances_of(
    policy: LoadPolicy, wants: tuple[Want, ...], metrics: PolicyMetrics, kube: KubeView, at: float
) -> tuple[Instance, ...]:
    """Every instance that either system knows, by name.

    When the key names pods and Kubernetes answered, a series whose pod is gone is no instance, and a pod without a
    series is one. Under any other key, pods are matched by address, and who has none of them is no instance either.
    """
    pods = kube.pods.value if isinstance(kube.pods, Known) else ()
    named = names_pods(policy)
    pod_of = {pod.name if named else pod.ip: pod for pod in pods}
    names = metrics.names()
    if named and isinstance(kube.pods, Known):
        names = {name for name in names if name in pod_of}
        if kube.selected:
            names |= {pod.name for pod in pods}
    rules, instances, samples = policy.spec.instances, [], samples_of(wants, metrics, names, at)
    template, selector, key = rules.endpoint, rules.selector, rules.key
    for name in sorted(names):
        pod = pod_of.get(name) or (None if named else pod_of.get(host(name)))
        labels = {**selector, key: name, **metrics.labels.get(name, {})}
        endpoint = endpoint_of(template, labels, pod.ip if pod else None)
        if endpoint is not None and not _may_receive(policy, endpoint, labels, pod, kube):
            if pod is None and not isinstance(kube.pods, Unknown):
                continue
            endpoint = None
        instances.append(_instance(name, endpoint, pod, samples[name]))
    return tuple(instances)


def strangers(policy: LoadPolicy, metrics: PolicyMetrics, instances: Iterable[Instance]) -> str | None:
    """What to say of series whose address clients must not be sent to; None when there are none."""
    left = sorted(metrics.names() - {instance.name for instance in instances})
    if not left or (names_pods(policy) and not policy.spec.instances.allow):  # else they are pods that are gone
        return None
    where = "in instances.allow" if policy.spec.instances.allow else "a pod's; list other addresses in instances.allow"
    return f"{len(left)} instances left out, such as {left[0]}: their address is not {where}"


def several(policy: LoadPolicy, metrics: PolicyMetrics) -> str | None:
    """What to say of instances that are scraped at several addresses, of which clients learn one; None when there are none."""
    name, places = next(iter(metrics.addresses.items()), ("", ()))
    if not places:
        return None
    return (
        f"{len(metrics.addresses)} instances are scraped at several addresses, such as {name} at {' and '.join(places[:2])}: "
        f"requests go to {places[0]} only. If these are servers of their own, set instances.key to what tells them apart, "
        f"such as instance, not {policy.spec.instances.key}"
    )


def unserved(policy: LoadPolicy, metrics: PolicyMetrics, kube: KubeView, at: float) -> str | None:
    """What to say of pods that answer and may be another service's; None when there are none."""
    scaling = policy.spec.scaling
    if scaling is None or SERVICE in policy.spec.instances.selector:
        return None
    # A pod that is gone is seen for a scrape, and some stores show its series for minutes.
    since = at - 1.5 * (metrics.every or DEFAULT_EVERY)
    others = {name for name in others_of(policy, metrics, kube) if (metrics.newest(name) or 0.0) >= since}
    if not others:
        return None
    return (
        f"{len(others)} pods that instances.selector finds get no requests, such as {min(others)}: they are not of "
        f"{scaling.scaleTargetRef.kind} {scaling.scaleTargetRef.name}. If they serve the same, as a canary does, select by the label "
        "`service`; else narrow the selector"
    )


def complete(policy: LoadPolicy, metrics: PolicyMetrics, kube: KubeView) -> bool:
    """Whether an instance that is not listed may be taken for gone.

    Without Kubernetes an empty list proves nothing: a Prometheus that has just started, or has lost its targets, knows
    no instance either.
    """
    if isinstance(kube.pods, Known) and kube.selected and names_pods(policy):
        return True
    return metrics.problem is None and bool(metrics.names()) and isinstance(kube.pods, Known | NotAsked)


def endpoint_of(template: str, labels: Mapping[str, str], pod_ip: str | None) -> str | None:
    """The template with its braces filled in; None when a part is not known, empty when one is no host or port.

    A label that is the whole endpoint may also be a URL, as LiteLLM's `api_base` is.
    """
    endpoint = template
    for name in template_labels(template):
        value = labels.get(name)
        if name == "pod_ip":
            value = pod_ip or value or host(labels.get("instance", ""))
        if not value:
            return None
        if name == "pod_ip" and ":" in value:
            value = f"[{value}]"
        if not _HOST_OR_PORT.fullmatch(value) and not (template == f"{{{name}}}" and _URL.fullmatch(value)):
            return ""
        endpoint = endpoint.replace(f"{{{name}}}", value)
    return intern(endpoint)  # it stays, and comes again in each tick


def _may_receive(policy: LoadPolicy, endpoint: str, labels: Mapping[str, str], pod: Pod | None, kube: KubeView) -> bool:
    """Whether clients may be sent there. Anybody whose series reach Prometheus can write labels."""
    if not endpoint:
        return False
    rules = policy.spec.instances
    if rules.allow:
        return any(is_within(_host_of(endpoint), entry) for entry in rules.allow)
    for name in template_labels(rules.endpoint):
        checked = name in rules.selector or (name == "pod_ip" and pod and pod.ip)
        if not checked and not (name == rules.key and names_pods(policy)) and not labels.get(name, "").isdigit():
            break
    else:
        return True
    if isinstance(kube.pods, NotAsked):
        return not is_within(_host_of(endpoint), LINK_LOCAL)
    return pod is not None and pod.ip is not None and is_within(_host_of(endpoint), pod.ip)


def _host_of(endpoint: str) -> str:
    return urlsplit(endpoint if "://" in endpoint else f"//{endpoint}").hostname or ""


def _instance(name: str, endpoint: str | None, pod: Pod | None, signals: Mapping[Signal, Sample]) -> Instance:
    if pod is None:
        return Instance(name, endpoint, signals)
    return Instance(
        name, endpoint, signals, pod.ready, pod.uid, pod.terminating, pod.created_at, pod.ready_at, pod.name
    )
