"""Kubernetes, for all policies of a tick: what scales their workloads, those workloads' scale, and pods, in few calls."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from random import sample
from typing import Any, TypeVar, cast

from trimtab_controller.clients.deadline import Deadline
from trimtab_controller.clients.kube import KubeApi, items_at, path_of
from trimtab_controller.errors import DependencyError, NotFound, Throttled, TimedOut, Unreachable, unreadable
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import (
    HpaSpec,
    HpaView,
    Instance,
    Known,
    NotAsked,
    Reading,
    ScalerKind,
    ScaleView,
    Unknown,
    known,
)
from trimtab_controller.model.state import retain_only
from trimtab_controller.observe.creation_failures import FailedCreate, latest_cause, read_failures
from trimtab_controller.observe.pods import Pod, pods_at
from trimtab_controller.observe.promql import template_labels
from trimtab_controller.policy.schema import LoadPolicy, Scaling
from trimtab_controller.scaler.api_types import SYSTEM, ApiResources, Scale, parsed
from trimtab_controller.scaler.kinds import HPA, KINDS
from trimtab_controller.scaler.ownership import restricted_to
from trimtab_controller.scaler.parse import find, instead, read_all, stranger, with_status

OFF = "Kubernetes is switched off (--kubernetes off)"
PLURALS = {"Deployment": "deployments", "StatefulSet": "statefulsets"}
_SERVER_WIDE = (Unreachable, TimedOut, Throttled)
_BUILT_IN_GROUPS = frozenset({"", "apps", "autoscaling"})
"""API groups that the API server serves without webhooks or extension servers, so that their failures are its own."""
OUTAGE_FAILURES = 2
"""So many 5xx responses for built-in resources, before any success in the tick, mean that the API server is down."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class KubeView:
    """What Kubernetes said of one policy.

    Args:
        pods: the pods; `Known` is complete.
        selected: whether those are the pods of the policy's target, not all of its namespace.
    """

    hpa: Reading[HpaView | None] = field(default_factory=NotAsked)
    scale: Reading[ScaleView | None] = field(default_factory=NotAsked)
    pods: Reading[tuple[Pod, ...]] = field(default_factory=NotAsked)
    selected: bool = False


def needs_kubernetes(policy: LoadPolicy) -> bool:
    """Whether anything of a policy is only known to Kubernetes."""
    return policy.spec.scaling is not None or "pod_ip" in template_labels(policy.spec.instances.endpoint)


def unknown_view(policy: LoadPolicy, reason: str) -> KubeView:
    """The view when nothing answered."""
    unknown = Unknown(reason)
    if policy.spec.scaling is not None:
        return KubeView(unknown, unknown, unknown, selected=True)
    return KubeView(pods=unknown) if needs_kubernetes(policy) else KubeView()


def read_kubernetes(
    kube: KubeApi, policies: Sequence[LoadPolicy], deadline: Deadline, *, hpas: bool = True
) -> tuple[dict[str, KubeView], list[Problem]]:
    """Views by policy key, and one line for each thing that failed. Never raises a DependencyError.

    Without `hpas`, none is read that is not needed to find the pods.
    """
    calls = _Calls(kube, deadline)
    # In random order: when the time is too short for all policies, other ones wait in the next tick.
    views = {policy.key: _view(calls, policy, hpas=hpas) for policy in sample(policies, len(policies))}
    if hpas:  # last, so that this optional read takes no time from the others
        views |= {policy.key: _with_creation_failure(calls, policy, views[policy.key]) for policy in policies}
    problems = [Problem(SYSTEM, message, partial=calls.answered()) for message in calls.problems]
    return views, [*problems, *(Problem(SYSTEM, why, policy=key) for key, why in calls.told.items())]


def read_pods(kube: KubeApi, namespaces: Iterable[str], deadline: Deadline) -> dict[str, Reading[tuple[Pod, ...]]]:
    """All pods of these namespaces that are not finished."""
    calls = _Calls(kube, deadline)
    return {namespace: calls.pods(namespace, all_teams=True) for namespace in namespaces}


def _view(calls: _Calls, policy: LoadPolicy, *, hpas: bool) -> KubeView:
    namespace, scaling = policy.metadata.namespace, policy.spec.scaling
    if scaling is None:
        return KubeView(pods=calls.pods(namespace)) if needs_kubernetes(policy) else KubeView()
    hpa = _scaler(calls, policy, scaling) if hpas or scaling.scaler != HPA else Unknown("not asked")
    api, kind, name = scaling.scaleTargetRef.api, scaling.scaleTargetRef.kind, scaling.scaleTargetRef.name
    if scaling.scaler != HPA:  # it says what it scales
        if isinstance(hpa, Unknown):
            return KubeView(hpa, hpa, hpa, selected=True)
        if hpa.value is not None:
            spec = hpa.value.spec
            api, kind, name = spec.target_api, spec.target_kind, spec.target_name
    scale = _scale(calls, api, kind, namespace, name)
    if isinstance(scale, Unknown):  # endpoint weights need none of that, and the HPA says how many run
        live = known(hpa) if kind not in PLURALS else None
        runs: Reading[ScaleView | None] = scale
        if live is not None and live.current_replicas is not None:
            wanted = live.current_replicas if live.desired_replicas is None else live.desired_replicas
            runs = Known(ScaleView(wanted, live.current_replicas))
        return KubeView(hpa, runs, calls.pods(namespace))
    view, selector = scale.value
    if selector:
        pods = calls.pods(namespace, selector)
        return KubeView(_none_beside_kserve(hpa, pods, kind, name), Known(view), pods, selected=True)
    why = "does not exist" if view is None else "selects no pods"
    return KubeView(hpa, Known(view), Unknown(f"{kind} {namespace}/{name} {why}"), selected=True)


def _with_creation_failure(calls: _Calls, policy: LoadPolicy, view: KubeView) -> KubeView:
    """Add why pods are not created to the view of a workload that has fewer pods than it requests."""
    scale, scaler = known(view.scale), known(view.hpa)
    if scale is None or scaler is None or scale.status_replicas >= scale.spec_replicas:
        return view
    events = calls.creation_failures(policy.metadata.namespace)
    cause = latest_cause(events, scaler.spec.target_kind, scaler.spec.target_name)
    return replace(view, scale=Known(replace(scale, creation_failure=cause)))


def _scaler(calls: _Calls, policy: LoadPolicy, scaling: Scaling) -> Known[HpaView | None] | Unknown:
    """What scales the policy's workload, with the status of the HPA if another object is its source."""
    listed, target = calls.scalers(scaling.scaler, policy.metadata.namespace), scaling.scaleTargetRef
    if isinstance(listed, Unknown):
        return listed
    items = [item for item in listed.value if item is not None]
    autoscaler = find(items, policy.key, (target.kind, target.name), target.name)
    if autoscaler is not None:
        autoscaler = restricted_to(autoscaler, scaling.named_fields)
    elif len(items) < len(listed.value):
        return calls.unknown(
            f"some {scaling.scaler.word} is not as the API describes it, and may be the one that is looked for"
        )
    if autoscaler is None and scaling.scaler == HPA:
        return _other_scaler(calls, policy.metadata.namespace, (target.kind, target.name))
    if autoscaler is None or autoscaler.scaler == HPA:
        return Known(autoscaler)
    hpas = calls.scalers(HPA, policy.metadata.namespace)
    if isinstance(hpas, Unknown):
        return hpas
    made = next((item for item in hpas.value if item is not None and item.name == autoscaler.made), None)
    if why := _not_passed_on(autoscaler, made):
        calls.told[policy.key] = why
    return Known(with_status(autoscaler, made))


def _other_scaler(calls: _Calls, namespace: str, target: tuple[str, str]) -> Known[HpaView | None] | Unknown:
    """What scales a workload without an HPA, or has not made it yet: with a new one beside it, two would."""
    for scaler in KINDS.values():
        others = calls.scalers(scaler, namespace)
        if isinstance(others, Unknown):
            return others
        for item in others.value:
            if item is not None and scaler != HPA and (item.spec.target_kind, item.spec.target_name) == target:
                return Known(replace(item, foreign_owner=instead(scaler, item.name)))
    return Known(None)


def _none_beside_kserve(
    hpa: Known[HpaView | None] | Unknown, pods: Known[tuple[Pod, ...]] | Unknown, kind: str, name: str
) -> Known[HpaView | None] | Unknown:
    """KServe overwrites an HPA that has the name of its Deployment, as a new one would: with one replica at most, by default."""
    service = next((pod.kserve for pod in known(pods) or () if pod.kserve), "")
    if hpa != Known(None) or not service:
        return hpa
    return Known(HpaView(HpaSpec(kind, name, 1, 1, ()), name=name, foreign_owner=stranger("InferenceService", service)))


def _not_passed_on(live: HpaView, made: HpaView | None) -> str:
    """What to say when its controller, such as KEDA in trouble with a trigger, leaves the HPA with other bounds; empty when all is well."""
    trouble = next((c.message for c in live.conditions if c.type == "Ready" and not c.true), None)
    if made is None or not trouble:
        return ""
    ours, theirs = live.spec, made.spec
    if (max(ours.min_replicas, 1), ours.max_replicas) == (theirs.min_replicas, theirs.max_replicas):
        return ""
    bounds = (
        f"{ours.min_replicas} to {ours.max_replicas}, its HPA still has {theirs.min_replicas} to {theirs.max_replicas}"
    )
    scaler = live.scaler
    return f"{scaler.by} does not pass on the bounds of {scaler.word} {live.name} ({bounds}): {trouble}"


def _scale(
    calls: _Calls, api: str, kind: str, namespace: str, name: str
) -> Known[tuple[ScaleView | None, str]] | Unknown:
    """The scale subresource of a workload, and the label selector of its pods."""
    nothing: tuple[ScaleView | None, str] = (None, "")
    if kind in KINDS:  # there is none that would say what it scales
        return Known(nothing)

    def scale(raw: Mapping[str, Any]) -> tuple[ScaleView | None, str]:
        live = parsed(Scale, raw)
        return ScaleView(live.spec.replicas, live.status.replicas, live.metadata.uid), live.status.selector

    def served(raw: Mapping[str, Any]) -> str:
        names = {resource.name: resource.kind for resource in parsed(ApiResources, raw).resources}
        return next((name for name, of in names.items() if of == kind and f"{name}/scale" in names), "")

    plural = Known(PLURALS[kind]) if kind in PLURALS else calls.read(f"/apis/{api}", served, missing="")
    if isinstance(plural, Unknown):
        return plural
    if not plural.value:
        return Unknown(f"the API server knows no {kind} with a scale subresource in {api}")
    return calls.read(f"{path_of(api, plural.value, namespace, name)}/scale", scale, missing=nothing)


class _Calls:
    """The calls of one tick: each distinct one is made and read once, and none after the server failed as a whole."""

    def __init__(self, kube: KubeApi, deadline: Deadline) -> None:
        self._kube = kube
        self._deadline = deadline
        self._answers: dict[tuple[str, str], object] = {}
        """What was read, or the error, by path and selector."""
        self._down: DependencyError | None = None
        self._down_groups: dict[str, DependencyError] = {}
        self._built_in_failures = 0
        self._failures: dict[str, list[FailedCreate]] = {}
        self.problems: dict[str, None] = {}
        self.told: dict[str, str] = {}
        """What is wrong with one policy's objects, by its key."""

    def scalers(self, scaler: ScalerKind, namespace: str) -> Known[list[HpaView | None]] | Unknown:
        """All of a namespace, with None in place of what cannot be read."""
        path = path_of(scaler.api, scaler.plural, namespace)
        return self._once((path, ""), lambda: read_all(items_at(self._kube, path, deadline=self._deadline), scaler))

    def pods(self, namespace: str, selector: str = "", *, all_teams: bool = False) -> Known[tuple[Pod, ...]] | Unknown:
        """Those of a namespace, or the selected ones."""
        path, query = path_of("v1", "pods", namespace), {"labelSelector": selector} if selector else {}
        return self._once(
            (path, selector), lambda: pods_at(self._kube, path, query, self._deadline, all_teams=all_teams)
        )

    def creation_failures(self, namespace: str) -> list[FailedCreate]:
        """Return the FailedCreate Events of a namespace. A failure to read them is not reported as a problem."""
        if self._down is None and namespace not in self._failures:
            self._failures[namespace] = read_failures(self._kube, namespace, self._deadline)
        return self._failures.get(namespace, [])

    def read(self, path: str, parse: Callable[[Mapping[str, Any]], T], missing: T | None = None) -> Known[T] | Unknown:
        """The parsed answer; `missing` stands for a 404 when it is given."""
        return self._once((path, ""), lambda: parse(self._kube.get(path, deadline=self._deadline)), missing)

    def answered(self) -> bool:
        """Whether at least one call had an answer."""
        return any(not isinstance(answer, DependencyError) for answer in self._answers.values())

    def unknown(self, why: str) -> Unknown:
        """That something is not known, which is told."""
        self.problems[why] = None
        return Unknown(f"{SYSTEM}: {why}")

    def _once(self, key: tuple[str, str], ask: Callable[[], T], missing: T | None = None) -> Known[T] | Unknown:
        if key not in self._answers:
            group = _api_group(key[0])
            self._answers[key] = self._down or self._down_groups.get(group) or self._asked(ask, group)
        answer = self._answers[key]
        if isinstance(answer, NotFound) and missing is not None:
            return Known(missing)
        return self.unknown(answer.message) if isinstance(answer, DependencyError) else Known(cast("T", answer))

    def _asked(self, ask: Callable[[], T], group: str) -> T | DependencyError:
        if self._deadline.expired():
            self._down = TimedOut(SYSTEM, "no time left in the tick")
            return self._down
        try:
            return ask()
        except _SERVER_WIDE as error:
            self._record_failure(error, group)
            return error
        except Exception as error:  # noqa: BLE001 - missing data for who asked for this, and for no other one
            return unreadable(SYSTEM, error)

    def _record_failure(self, error: DependencyError, group: str) -> None:
        """Decide whether a failure affects one call, one API group or the whole server."""
        is_built_in = group in _BUILT_IN_GROUPS
        if isinstance(error, Unreachable) and error.server_answered:
            self._built_in_failures += is_built_in
            if self._built_in_failures >= OUTAGE_FAILURES and not self.answered():
                self._down = error
        elif is_built_in:
            self._down = error
        else:  # a conversion webhook or an extension server may hang or fail while the rest works
            self._down_groups[group] = error


def _api_group(path: str) -> str:
    """Return the API group of a request path; the core group is the empty string."""
    return path.split("/")[2] if path.startswith("/apis/") else ""


class ReadyPods:
    """Remembers whose pods a policy without `scaling` has: its series name them, and are gone with the last one."""

    def __init__(self) -> None:
        self._workloads: dict[str, frozenset[str]] = {}
        self._asleep: dict[str, set[str]] = {}
        """By policy, the pods that Kubernetes reports as ready although all their servers are asleep."""

    def learn(self, policy: str, view: KubeView, instances: Collection[Instance]) -> int | None:
        """The number as of this tick."""
        if isinstance(view.pods, Known):
            awake = {instance.pod for instance in instances if instance.ready is not False}
            not_serving = {instance.pod for instance in instances} - awake
            self._asleep[policy] = {pod.name for pod in view.pods.value if pod.ready and pod.name in not_serving}
        if isinstance(view.pods, Known) and not view.selected:
            names = {instance.pod for instance in instances}
            if workloads := frozenset(pod.workload for pod in view.pods.value if pod.name in names):
                self._workloads[policy] = workloads
        return self.count(policy, view)

    def count(self, policy: str, view: KubeView) -> int | None:
        """The pods that can take a request; None when Kubernetes does not say, or it is not known which are the policy's."""
        workloads = self._workloads.get(policy)
        if not isinstance(view.pods, Known) or not (view.selected or workloads):
            return None
        pods = (
            view.pods.value if view.selected else [pod for pod in view.pods.value if pod.workload in (workloads or ())]
        )
        asleep = self._asleep.get(policy, ())
        return sum(pod.ready and not pod.terminating and pod.name not in asleep for pod in pods)

    def read(self, kube: KubeApi, policies: Sequence[LoadPolicy], deadline: Deadline) -> dict[str, int | None]:
        """The number now, by policy."""
        views, _ = read_kubernetes(kube, policies, deadline, hpas=False)
        return {key: self.count(key, view) for key, view in views.items()}

    def forget(self, kept: Collection[str]) -> None:
        """Drop what is remembered of other policies."""
        retain_only(kept, self._workloads, self._asleep)
