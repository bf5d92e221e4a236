"""Batched reads of each policy's autoscaler, scale subresource and pods from the Kubernetes API."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from random import sample
from typing import Any, TypeVar, cast

from trimtab_common.deadline import Deadline
from trimtab_common.endpoints import service_name
from trimtab_common.errors import (
    Denied,
    DependencyError,
    NotFound,
    Throttled,
    TimedOut,
    Unreachable,
    as_dependency_error,
)
from trimtab_common.kubernetes.api_types import SYSTEM, ApiResources, Scale, Service, parse_list, parse_object
from trimtab_common.kubernetes.client import KubeApi, list_or_empty, resource_path
from trimtab_common.kubernetes.pods import Pod, list_pods_at
from trimtab_common.policy.gpu_pool import GpuPool, PoolMember
from trimtab_common.policy.instance_labels import template_labels
from trimtab_common.policy.schema import LoadPolicy, Scaling
from trimtab_common.scaler_kinds import HPA, KINDS, ScalerKind
from trimtab_controller.model.gpu_pool import GpuQuota, GpuUsage
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Known,
    NotAsked,
    Reading,
    ScaleView,
    Unknown,
    WorkloadControl,
    known,
)
from trimtab_controller.observe.kubernetes.creation_failures import FailedCreate, latest_cause, read_failures
from trimtab_controller.observe.kubernetes.gpus import LEADER_WORKER_SET, LWS_NAME_LABEL, gpu_usage, parse_quota
from trimtab_controller.observe.kubernetes.workload_control import is_control_needed, read_control
from trimtab_controller.scaler.ownership import restricted_to
from trimtab_controller.scaler.parse import (
    describe_foreign_owner,
    describe_parent_scaler,
    find_autoscaler,
    parse_autoscaler_list,
    with_status,
)

KUBERNETES_OFF_REASON = "Kubernetes is switched off (--kubernetes off)"
PLURALS = {"Deployment": "deployments", "StatefulSet": "statefulsets"}
_OUTAGE_ERRORS = (Unreachable, TimedOut, Throttled)
_BUILT_IN_GROUPS = frozenset({"", "apps", "autoscaling"})
"""API groups that the API server serves without webhooks or extension servers, so that their failures are its own."""
OUTAGE_FAILURES = 2
"""The number of 5xx responses for built-in resources, before any success in the tick, that indicates an outage."""

T = TypeVar("T")
Selectors = dict[str, Mapping[str, str]]
"""Pod selectors by the name of their Service."""


@dataclass(frozen=True, slots=True)
class KubeView:
    """The autoscaler, scale subresource and pods that Kubernetes reported for one policy.

    Args:
        pods: the pods; a `Known` list is complete.
        selected: whether `pods` holds only the scale target's pods, rather than the whole namespace.
        workload_selector: the label selector of the scale target's pods.
        service_selector: the pod selector of the policy's Service; `Known(None)` if there is no such Service.
        namespace_pods: all pods of the namespace, if servers may be among those that `pods` leaves out.
        gpus: the workload's GPUs, for a member of a GPU pool.
        gpu_quota: that pool's ResourceQuota, if it has one.
        inactive_member_gpus: otherwise, the GPUs of its members whose policies are invalid, if there are any.
    """

    hpa: Reading[HpaView | None] = field(default_factory=NotAsked)
    scale: Reading[ScaleView | None] = field(default_factory=NotAsked)
    pods: Reading[tuple[Pod, ...]] = field(default_factory=NotAsked)
    selected: bool = False
    service_selector: Reading[Mapping[str, str] | None] = field(default_factory=NotAsked)
    namespace_pods: Reading[tuple[Pod, ...]] = field(default_factory=NotAsked)
    workload_selector: str = ""
    gpus: Reading[GpuUsage] = field(default_factory=NotAsked)
    gpu_quota: Reading[GpuQuota] = field(default_factory=NotAsked)
    inactive_member_gpus: Reading[int] = field(default_factory=NotAsked)


def needs_kubernetes(policy: LoadPolicy) -> bool:
    """Return whether a policy needs the Kubernetes API, for scaling or to resolve pod IP addresses."""
    return policy.spec.scaling is not None or "pod_ip" in template_labels(policy.spec.instances.endpoint)


def publishes(policy: LoadPolicy) -> bool:
    """Return whether a policy publishes weights or a limit, which depend on all servers and not on one workload."""
    return policy.spec.routing is not None or policy.spec.concurrency is not None


def unknown_view(policy: LoadPolicy, reason: str) -> KubeView:
    """Build a view in which everything that the policy needs from Kubernetes is unknown for the given reason."""
    unknown = Unknown(reason)
    if pool := policy.gpu_pool:
        quota = unknown if pool.spec.resourceQuota else NotAsked()
        inactive = unknown if pool.inactive_members and not pool.spec.resourceQuota else NotAsked()
        return KubeView(
            unknown, unknown, unknown, selected=True, gpus=unknown, gpu_quota=quota, inactive_member_gpus=inactive
        )
    if policy.spec.scaling is not None:
        return KubeView(unknown, unknown, unknown, selected=True)
    return KubeView(pods=unknown) if needs_kubernetes(policy) else KubeView()


def read_kubernetes(
    kube: KubeApi,
    policies: Sequence[LoadPolicy],
    deadline: Deadline,
    *,
    hpas: bool = True,
    spanning: Collection[str] | None = None,
) -> tuple[dict[str, KubeView], list[Problem]]:
    """Read each policy's autoscaler, scale and pods; return the views by policy key, and the problems.

    API failures are returned as problems, not raised. With `hpas=False`, only what is needed to find the pods is read.

    Args:
        spanning: the keys of the policies that are known to have servers beside their scaled workload. Unless it is
            None, Services and such servers are read too.
    """
    calls = _TickReader(kube, deadline)
    # Shuffled, so that a short deadline does not starve the same policies in every tick.
    views = {policy.key: _read_policy_view(calls, policy, hpas=hpas) for policy in sample(policies, len(policies))}
    if spanning is not None:
        views |= {p.key: _with_service(calls, p, views[p.key], is_spanning=p.key in spanning) for p in policies}
    if hpas:
        views |= {p.key: _with_gpus(calls, p, p.gpu_pool, views[p.key]) for p in policies if p.gpu_pool}
    if hpas:  # last, so that these optional reads take no time from the others
        views |= {policy.key: _with_creation_failure(calls, policy, views[policy.key]) for policy in policies}
        views |= {policy.key: _with_control(calls, policy, views[policy.key], deadline) for policy in policies}
    problems = [Problem(SYSTEM, message, partial=calls.any_succeeded()) for message in calls.problems]
    return views, [*problems, *(Problem(SYSTEM, reason, policy=key) for key, reason in calls.policy_warnings.items())]


def read_pods(kube: KubeApi, namespaces: Iterable[str], deadline: Deadline) -> dict[str, Reading[tuple[Pod, ...]]]:
    """List the unfinished pods of each namespace."""
    calls = _TickReader(kube, deadline)
    return {namespace: calls.pods(namespace, all_teams=True) for namespace in namespaces}


def _read_policy_view(calls: _TickReader, policy: LoadPolicy, *, hpas: bool) -> KubeView:
    """Read one policy's autoscaler, scale subresource and pods from Kubernetes."""
    namespace = policy.metadata.namespace
    scaling = policy.spec.scaling
    if scaling is None:
        return KubeView(pods=calls.pods(namespace)) if needs_kubernetes(policy) else KubeView()
    hpa = _read_autoscaler(calls, policy, scaling) if hpas or scaling.scaler != HPA else Unknown("not asked")
    api = scaling.scaleTargetRef.api
    kind = scaling.scaleTargetRef.kind
    name = scaling.scaleTargetRef.name
    if scaling.scaler != HPA:  # the autoscaler object names the workload
        if isinstance(hpa, Unknown):
            return KubeView(hpa, hpa, hpa, selected=True)
        if hpa.value is not None:
            spec = hpa.value.spec
            api = spec.target_api
            kind = spec.target_kind
            name = spec.target_name
    scale = _read_scale(calls, api, kind, namespace, name)
    if isinstance(scale, Unknown):  # routing does not need the scale, and the HPA's status has the replica count
        live = known(hpa) if kind not in PLURALS else None
        fallback_scale: Reading[ScaleView | None] = scale
        if live is not None and live.current_replicas is not None:
            desired = live.current_replicas if live.desired_replicas is None else live.desired_replicas
            fallback_scale = Known(ScaleView(desired, live.current_replicas))
        return KubeView(hpa, fallback_scale, calls.pods(namespace))
    view, selector = scale.value
    if selector:
        pods = calls.pods(namespace, selector)
        guarded_hpa = _guard_kserve_workload(hpa, pods, kind, name)
        return KubeView(guarded_hpa, Known(view), pods, selected=True, workload_selector=selector)
    reason = "does not exist" if view is None else "selects no pods"
    return KubeView(hpa, Known(view), Unknown(f"{kind} {namespace}/{name} {reason}"), selected=True)


def _with_service(calls: _TickReader, policy: LoadPolicy, view: KubeView, *, is_spanning: bool) -> KubeView:
    """Add the Service's selector to a view, and the namespace's pods if the workload's may not be all servers."""
    if not needs_kubernetes(policy) or (view.selected and not publishes(policy)):
        return view
    namespace = policy.metadata.namespace
    if name := service_name(policy):
        selectors = calls.service_selectors(namespace)
        reading = selectors if isinstance(selectors, Unknown) else Known(selectors.value.get(name))
        view = replace(view, service_selector=reading)
    if selector := known(view.service_selector):
        is_spanning = set(view.workload_selector.split(",")) != {f"{key}={value}" for key, value in selector.items()}
    has_no_workload = view.scale == Known(None)
    if view.selected and (has_no_workload or (is_spanning and isinstance(view.pods, Known))):
        return replace(view, namespace_pods=calls.pods(namespace, all_teams=True))
    return view


def _with_gpus(calls: _TickReader, policy: LoadPolicy, pool: GpuPool, view: KubeView) -> KubeView:
    """Add the GPUs of a pool member's workload to its view, and the pool's ResourceQuota."""
    scaling = policy.spec.scaling
    if scaling is None or scaling.gpuPool is None:
        return view
    member = PoolMember(policy.key, scaling.scaleTargetRef, scaling.gpuPool.gpusPerReplica)
    view = replace(view, gpus=_read_gpu_usage(calls, member, pool.spec.resource))
    if pool.spec.resourceQuota is None:
        return replace(view, inactive_member_gpus=_read_inactive_member_gpus(calls, pool))
    path = resource_path("v1", "resourcequotas", pool.metadata.namespace, pool.spec.resourceQuota)
    return replace(view, gpu_quota=calls.read_object(path, partial(parse_quota, resource=pool.spec.resource)))


def _read_inactive_member_gpus(calls: _TickReader, pool: GpuPool) -> Reading[int]:
    """Add up the GPUs that a pool's members with invalid policies hold. A replica of unknown size counts as one."""
    total = 0
    for member in pool.inactive_members:
        reading = _read_gpu_usage(calls, member, pool.spec.resource)
        if isinstance(reading, Unknown):
            return reading
        usage = reading.value
        total += usage.pods * (member.gpus_per_replica or 1) if usage.gpus is None else usage.gpus
    return Known(total) if pool.inactive_members else NotAsked()


def _read_gpu_usage(calls: _TickReader, member: PoolMember, resource: str) -> Known[GpuUsage] | Unknown:
    """Read the GPUs of a pool member's workload. One that does not exist has none."""
    namespace = member.namespace
    api, kind, name = member.target.api, member.target.kind, member.target.name
    if KINDS.get(kind, HPA) != HPA:  # the autoscaler object names the workload
        listed = calls.list_autoscalers(KINDS[kind], namespace)
        if isinstance(listed, Unknown):
            return listed
        spec = next((item.spec for item in listed.value.mentioning(name) if item.name == name), None)
        if spec is None:
            return Unknown(f"{kind} {namespace}/{name} does not exist, or cannot be parsed")
        api, kind, name = spec.target_api, spec.target_kind, spec.target_name
    scale = _read_scale(calls, api, kind, namespace, name)
    if isinstance(scale, Unknown):
        return scale
    exists, selector = scale.value
    if exists is None:
        return Known(GpuUsage(None, 0))
    if kind == LEADER_WORKER_SET:  # its scale selects only the leaders
        selector = f"{LWS_NAME_LABEL}={name}"
    pods = calls.pods(namespace, selector) if selector else Unknown(f"{kind} {namespace}/{name} selects no pods")
    if isinstance(pods, Unknown):
        return pods
    usage = partial(gpu_usage, kind, pods=pods.value, resource=resource, stated_gpus=member.gpus_per_replica)
    # The shipped Role cannot name every kind. The pods of another kind still show what it holds.
    if_denied = None if kind in {*PLURALS, LEADER_WORKER_SET} else usage({})
    return calls.read_object(calls.workload_paths[namespace, kind, name], usage, if_denied)


def _with_creation_failure(calls: _TickReader, policy: LoadPolicy, view: KubeView) -> KubeView:
    """Add why pods are not created to the view of a workload that has fewer pods than it requests."""
    scale = known(view.scale)
    scaler = known(view.hpa)
    if scale is None or scaler is None or scale.status_replicas >= scale.spec_replicas:
        return view
    events = calls.creation_failures(policy.metadata.namespace)
    cause = latest_cause(events, scaler.spec.target_kind, scaler.spec.target_name)
    return replace(view, scale=Known(replace(scale, creation_failure=cause)))


def _with_control(calls: _TickReader, policy: LoadPolicy, view: KubeView, deadline: Deadline) -> KubeView:
    """Add who controls the workload to its view, if that may conflict with its autoscaler."""
    scale, scaling = known(view.scale), policy.spec.scaling
    if scale is None or scaling is None or not isinstance(view.hpa, Known):
        return view
    hpa, target = view.hpa.value, scaling.scaleTargetRef
    if not is_control_needed(hpa, scale.spec_replicas, deadline.clock):
        return view
    workload = (target.kind, target.name) if hpa is None else (hpa.spec.target_kind, hpa.spec.target_name)
    control = calls.workload_control(policy.metadata.namespace, *workload)
    return replace(view, scale=Known(replace(scale, control=control)))


def _read_autoscaler(calls: _TickReader, policy: LoadPolicy, scaling: Scaling) -> Known[HpaView | None] | Unknown:
    """Find the autoscaler of the policy's workload. If it generates an HPA, as KEDA does, add that HPA's status."""
    listed = calls.list_autoscalers(scaling.scaler, policy.metadata.namespace)
    target = scaling.scaleTargetRef
    if isinstance(listed, Unknown):
        return listed
    autoscaler = find_autoscaler(
        listed.value.mentioning(target.name), policy.key, (target.kind, target.name), target.name
    )
    if autoscaler is not None:
        autoscaler = restricted_to(autoscaler, scaling.handed_over)
    elif not listed.value.is_complete:
        return calls.report_unknown(
            f"some {scaling.scaler.word} cannot be parsed, and may be the one that this policy manages"
        )
    if autoscaler is None and scaling.scaler == HPA:
        return _find_non_hpa_scaler(calls, policy.metadata.namespace, (target.kind, target.name))
    if autoscaler is None or autoscaler.scaler == HPA:
        return Known(autoscaler)
    hpas = calls.list_autoscalers(HPA, policy.metadata.namespace)
    if isinstance(hpas, Unknown):
        return hpas
    candidates = hpas.value.mentioning(autoscaler.made)
    generated_hpa = next((item for item in candidates if item.name == autoscaler.made), None)
    if reason := _unpropagated_bounds_warning(autoscaler, generated_hpa):
        calls.policy_warnings[policy.key] = reason
    return Known(with_status(autoscaler, generated_hpa))


def _find_non_hpa_scaler(
    calls: _TickReader, namespace: str, target: tuple[str, str]
) -> Known[HpaView | None] | Unknown:
    """Find a non-HPA autoscaler that already targets the workload, and would conflict with a new HPA."""
    for scaler in KINDS.values():
        others = calls.list_autoscalers(scaler, namespace)
        if isinstance(others, Unknown):
            return others
        for item in others.value.mentioning(target[1]):
            if scaler != HPA and (item.spec.target_kind, item.spec.target_name) == target:
                return Known(replace(item, foreign_owner=describe_parent_scaler(scaler, item.name)))
    return Known(None)


def _guard_kserve_workload(
    hpa: Known[HpaView | None] | Unknown, pods: Known[tuple[Pod, ...]] | Unknown, kind: str, name: str
) -> Known[HpaView | None] | Unknown:
    """Substitute a foreign-owned placeholder for a missing HPA if KServe manages the pods, so that none is created.

    KServe overwrites any HPA named after its Deployment, by default with a maximum of one replica.
    """
    service = next((pod.kserve for pod in known(pods) or () if pod.kserve), "")
    if hpa != Known(None) or not service:
        return hpa
    return Known(
        HpaView(
            HpaSpec(kind, name, 1, 1, ()), name=name, foreign_owner=describe_foreign_owner("InferenceService", service)
        )
    )


def _unpropagated_bounds_warning(autoscaler: HpaView, generated_hpa: HpaView | None) -> str:
    """Return a warning if an unready autoscaler has not copied its bounds to the HPA that it generates; else ""."""
    not_ready_message = next((c.message for c in autoscaler.conditions if c.type == "Ready" and not c.true), None)
    if generated_hpa is None or not not_ready_message:
        return ""
    ours, theirs = autoscaler.spec, generated_hpa.spec
    if (max(ours.min_replicas, 1), ours.max_replicas) == (theirs.min_replicas, theirs.max_replicas):
        return ""
    bounds = (
        f"{ours.min_replicas} to {ours.max_replicas}, its HPA still has {theirs.min_replicas} to {theirs.max_replicas}"
    )
    scaler = autoscaler.scaler
    return (
        f"{scaler.by} has not propagated the bounds of {scaler.word} {autoscaler.name} ({bounds}): {not_ready_message}"
    )


def _read_scale(
    calls: _TickReader, api: str, kind: str, namespace: str, name: str
) -> Known[tuple[ScaleView | None, str]] | Unknown:
    """Read a workload's scale subresource and the label selector of its pods."""
    nothing: tuple[ScaleView | None, str] = (None, "")
    if kind in KINDS:  # the autoscaler that would name the workload does not exist
        return Known(nothing)

    def parse_scale(raw: Mapping[str, Any]) -> tuple[ScaleView | None, str]:
        """Parse a scale subresource into its replica counts and pod selector."""
        live = parse_object(Scale, raw)
        return ScaleView(live.spec.replicas, live.status.replicas, live.metadata.uid), live.status.selector

    def find_plural(raw: Mapping[str, Any]) -> str:
        """Return the plural resource name of the kind if it has a scale subresource, else an empty string."""
        names = {resource.name: resource.kind for resource in parse_object(ApiResources, raw).resources}
        return next(
            (name for name, resource_kind in names.items() if resource_kind == kind and f"{name}/scale" in names), ""
        )

    plural = Known(PLURALS[kind]) if kind in PLURALS else calls.read(f"/apis/{api}", find_plural, missing="")
    if isinstance(plural, Unknown):
        return plural
    if not plural.value:
        return Unknown(f"the API server knows no {kind} with a scale subresource in {api}")
    path = calls.workload_paths[namespace, kind, name] = resource_path(api, plural.value, namespace, name)
    return calls.read(f"{path}/scale", parse_scale, missing=nothing)


class _Autoscalers:
    """A namespace's autoscalers of one kind, indexed so that each policy need not search through all of them."""

    def __init__(self, items: Sequence[HpaView | None]) -> None:
        self.is_complete = None not in items
        """Whether all of them could be parsed."""
        self._by_name: dict[str, list[HpaView]] = {}
        for item in filter(None, items):
            for name in {item.name, item.spec.target_name}:
                self._by_name.setdefault(name, []).append(item)

    def mentioning(self, name: str) -> Sequence[HpaView]:
        """Return those that have this name, or scale a workload of this name."""
        return self._by_name.get(name, ())


class _TickReader:
    """A per-tick cache of Kubernetes API reads that stops calling the server once it appears to be down."""

    def __init__(self, kube: KubeApi, deadline: Deadline) -> None:
        self._kube = kube
        self._deadline = deadline
        self._results: dict[tuple[str, str], object] = {}
        """What was read, or the error, by path and selector."""
        self._down: DependencyError | None = None
        self._down_groups: dict[str, DependencyError] = {}
        self._built_in_failures = 0
        self._failures: dict[str, list[FailedCreate]] = {}
        self._controls: dict[str, WorkloadControl] = {}
        self._selectors: dict[str, Known[Selectors] | Unknown] = {}
        self.workload_paths: dict[tuple[str, str, str], str] = {}
        """The API path of each workload whose scale was read, by namespace, kind and name."""
        self.problems: dict[str, None] = {}
        self.policy_warnings: dict[str, str] = {}
        """What is wrong with one policy's objects, by its key."""

    def list_autoscalers(self, scaler: ScalerKind, namespace: str) -> Known[_Autoscalers] | Unknown:
        """List a namespace's autoscalers of one kind."""
        path = resource_path(scaler.api, scaler.plural, namespace)
        fetch = partial(list_or_empty, self._kube, path, deadline=self._deadline)
        return self._cached((path, ""), lambda: _Autoscalers(parse_autoscaler_list(fetch(), scaler)))

    def pods(self, namespace: str, selector: str = "", *, all_teams: bool = False) -> Known[tuple[Pod, ...]] | Unknown:
        """List a namespace's unfinished pods, optionally filtered by a label selector."""
        path = resource_path("v1", "pods", namespace)
        query = {"labelSelector": selector} if selector else {}
        return self._cached(
            (path, selector), lambda: list_pods_at(self._kube, path, query, self._deadline, all_teams=all_teams)
        )

    def service_selectors(self, namespace: str) -> Known[Selectors] | Unknown:
        """Return the pod selectors of a namespace's Services by name. A failure is not reported as a problem."""
        if namespace not in self._selectors:
            path = resource_path("v1", "services", namespace)
            fetch = partial(_list_selectors, self._kube, path, self._deadline)
            answer = self._attempt(fetch, _api_group(path)) if self._down is None else self._down
            self._selectors[namespace] = _selectors_reading(answer)
        return self._selectors[namespace]

    def creation_failures(self, namespace: str) -> list[FailedCreate]:
        """Return the FailedCreate Events of a namespace. A failure to read them is not reported as a problem."""
        if self._down is None and namespace not in self._failures:
            self._failures[namespace] = read_failures(self._kube, namespace, self._deadline)
        return self._failures.get(namespace, [])

    def workload_control(self, namespace: str, kind: str, name: str) -> WorkloadControl:
        """Return who controls a workload whose scale was read. A failure is not reported as a problem."""
        path = self.workload_paths.get((namespace, kind, name))
        if path is None or self._down is not None or _api_group(path) in self._down_groups:
            return WorkloadControl()
        if path not in self._controls:
            self._controls[path] = read_control(self._kube, path, self._deadline)
        return self._controls[path]

    def read(self, path: str, parse: Callable[[Mapping[str, Any]], T], missing: T | None = None) -> Known[T] | Unknown:
        """GET and parse an API path, at most once per tick. If `missing` is given, return it for a 404."""
        return self._cached((path, ""), lambda: parse(self._kube.get(path, deadline=self._deadline)), missing)

    def read_object(
        self, path: str, parse: Callable[[Mapping[str, Any]], T], if_denied: T | None = None
    ) -> Known[T] | Unknown:
        """GET an object at most once per tick, and parse it. A 403 gives `if_denied`, or names the missing rule."""
        raw = self._result((path, ""), partial(self._kube.get, path, deadline=self._deadline))
        if isinstance(raw, Denied):
            remedy = f"add the verb get on {path.split('/')[-2]} to Trimtab's Role"
            return self.report_unknown(f"{raw.message}; {remedy}") if if_denied is None else Known(if_denied)
        if isinstance(raw, DependencyError):
            return self.report_unknown(raw.message)
        try:
            return Known(parse(raw))
        except Exception as error:  # noqa: BLE001 - only the policies that need this object lose data
            return self.report_unknown(as_dependency_error(SYSTEM, error).message)

    def any_succeeded(self) -> bool:
        """Return whether at least one API call has succeeded in this tick."""
        return any(not isinstance(answer, DependencyError) for answer in self._results.values())

    def report_unknown(self, reason: str) -> Unknown:
        """Record a problem and return an `Unknown` reading with the same reason."""
        self.problems[reason] = None
        return Unknown(f"{SYSTEM}: {reason}")

    def _cached(self, key: tuple[str, str], fetch: Callable[[], T], missing: T | None = None) -> Known[T] | Unknown:
        """Return the cached result for `key` as a reading."""
        answer = self._result(key, fetch)
        if isinstance(answer, NotFound) and missing is not None:
            return Known(missing)
        return self.report_unknown(answer.message) if isinstance(answer, DependencyError) else Known(answer)

    def _result(self, key: tuple[str, str], fetch: Callable[[], T]) -> T | DependencyError:
        """Return the cached result or error for `key`, calling `fetch` on first use unless the server is down."""
        if key not in self._results:
            group = _api_group(key[0])
            self._results[key] = self._down or self._down_groups.get(group) or self._attempt(fetch, group)
        return cast("T | DependencyError", self._results[key])

    def _attempt(self, fetch: Callable[[], T], group: str) -> T | DependencyError:
        """Call `fetch` if the deadline has not passed, and return its result or the error."""
        if self._deadline.expired():
            self._down = TimedOut(SYSTEM, "no time left in the tick")
            return self._down
        try:
            return fetch()
        except _OUTAGE_ERRORS as error:
            self._record_failure(error, group)
            return error
        except Exception as error:  # noqa: BLE001 - only the policies that need this object lose data
            return as_dependency_error(SYSTEM, error)

    def _record_failure(self, error: DependencyError, group: str) -> None:
        """Decide whether a failure affects one call, one API group or the whole server."""
        is_built_in = group in _BUILT_IN_GROUPS
        if isinstance(error, Unreachable) and error.server_answered:
            self._built_in_failures += is_built_in
            if self._built_in_failures >= OUTAGE_FAILURES and not self.any_succeeded():
                self._down = error
        elif is_built_in:
            self._down = error
        else:  # a conversion webhook or an extension server may hang or fail while the rest works
            self._down_groups[group] = error


def _list_selectors(kube: KubeApi, path: str, deadline: Deadline) -> Selectors:
    """List the Services at an API path, and return the selector of each that has one, by its name."""
    listed = kube.get(path, deadline=deadline)
    services = filter(None, parse_list(listed, "Service", partial(parse_object, Service)))
    return {service.metadata.name: service.spec.selector for service in services if service.spec.selector}


def _selectors_reading(answer: Selectors | DependencyError) -> Known[Selectors] | Unknown:
    """Convert the result of listing Services to a reading, whose reason names a missing permission."""
    if not isinstance(answer, DependencyError):
        return Known(answer)
    remedy = "; add the verb list on services to Trimtab's Role" if isinstance(answer, Denied) else ""
    return Unknown(f"{answer.message}{remedy}")


def _api_group(path: str) -> str:
    """Return the API group of a request path; the core group is the empty string."""
    return path.split("/")[2] if path.startswith("/apis/") else ""
