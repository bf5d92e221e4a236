"""The Kubernetes API calls of one tick, which are cached, and stop once the server appears to be down."""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, cast

from trimtab_common.deadline import Deadline
from trimtab_common.errors import (
    Denied,
    DependencyError,
    NotFound,
    Throttled,
    TimedOut,
    Unreachable,
    as_dependency_error,
    drop_frames,
)
from trimtab_common.kubernetes.api_types import SYSTEM, ApiResources, Scale, Service, parse_list, parse_object
from trimtab_common.kubernetes.client import KubeApi, list_or_empty, resource_path
from trimtab_common.kubernetes.pods import Pod, list_pods_at
from trimtab_common.scaler_kinds import KINDS, ScalerKind
from trimtab_controller.hpa_documents.parse import (
    parse_autoscaler_list,
)
from trimtab_controller.model.problem import Problem
from trimtab_controller.model.snapshot import (
    HpaView,
    Known,
    ScaleView,
    Unknown,
    WorkloadControl,
)
from trimtab_controller.observe.kubernetes.creation_failures import FailedCreate, read_failures
from trimtab_controller.observe.kubernetes.pod_selectors import PodSelector, merge_selectors
from trimtab_controller.observe.kubernetes.workload_control import read_control

PLURALS = {"Deployment": "deployments", "StatefulSet": "statefulsets"}
_OUTAGE_ERRORS = (Unreachable, TimedOut, Throttled)
_BUILT_IN_GROUPS = frozenset({"", "apps", "autoscaling"})
"""API groups that the API server serves without webhooks or extension servers, so that their failures are its own."""
OUTAGE_FAILURES = 2
"""The number of 5xx responses for built-in resources, before any success in the tick, that indicates an outage."""

type Selectors = dict[str, Mapping[str, str]]
"""Pod selectors by the name of their Service."""
type _ReadKey = tuple[str, PodSelector | str]


class Autoscalers:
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


class TickReader:
    """A per-tick cache of Kubernetes API reads that stops calling the server once it appears to be down."""

    def __init__(self, kube: KubeApi, deadline: Deadline) -> None:
        self._kube = kube
        self._deadline = deadline
        self._results: dict[_ReadKey, object] = {}
        """What was read, or the error, by path and selector."""
        self._down: DependencyError | None = None
        self._down_groups: dict[str, DependencyError] = {}
        self._built_in_failures = 0
        self._failures: dict[str, list[FailedCreate]] = {}
        self._controls: dict[str, WorkloadControl] = {}
        self._selectors: dict[str, Known[Selectors] | Unknown] = {}
        self.workload_paths: dict[tuple[str, str, str], str] = {}
        """The API path of each workload whose scale was read, by namespace, kind and name."""
        self._problems: dict[str, None] = {}
        self.policy_warnings: dict[str, str] = {}
        """What is wrong with one policy's objects, by its key."""

    def list_autoscalers(self, scaler: ScalerKind, namespace: str) -> Known[Autoscalers] | Unknown:
        """List a namespace's autoscalers of one kind."""
        path = resource_path(scaler.api, scaler.plural, namespace)
        fetch = partial(list_or_empty, self._kube, path, deadline=self._deadline)
        return self._cached((path, ""), lambda: Autoscalers(parse_autoscaler_list(fetch(), scaler)))

    def pods(
        self, namespace: str, selector: PodSelector, *, all_teams: bool = False
    ) -> Known[tuple[Pod, ...]] | Unknown:
        """List the unfinished pods that a selector matches."""
        path = resource_path("v1", "pods", namespace)
        fetch = partial(list_pods_at, self._kube, path, selector.query(), self._deadline, all_teams=all_teams)
        return self._cached((path, selector), fetch)

    def no_pods(self) -> Known[tuple[Pod, ...]] | Unknown:
        """Return the pods of a policy that has no selector to list by: none, unless the server is down."""
        return Known(()) if self._down is None else self.report_unknown(self._down.message)

    def prefetch_pods(self, namespace: str, selectors: Iterable[PodSelector]) -> None:
        """List the pods of selectors that use the same labels in one call, so that `pods` needs no further one."""
        path = resource_path("v1", "pods", namespace)
        for merged, parts in merge_selectors(each for each in selectors if (path, each) not in self._results):
            if len(parts) == 1:
                continue
            pods = self._result((path, merged), partial(list_pods_at, self._kube, path, merged.query(), self._deadline))
            if not isinstance(pods, DependencyError):  # otherwise one malformed pod would affect all of them
                for part in parts:
                    labels = part.required_labels()
                    self._results[path, part] = tuple(pod for pod in pods if pod.has_labels(labels))

    def workload_selector(self, namespace: str, kind: str, name: str) -> str:
        """Return the label selector of a Deployment or a StatefulSet; empty for another kind, or after a failure."""
        if kind not in PLURALS:
            return ""
        path = f"{resource_path('apps/v1', PLURALS[kind], namespace, name)}/scale"
        scale = self._result((path, ""), lambda: _parse_scale(self._kube.get(path, deadline=self._deadline)))
        return "" if isinstance(scale, DependencyError) else scale[1]

    def service_selectors(self, namespace: str, names: Collection[str]) -> Known[Selectors] | Unknown:
        """Return the pod selectors of Services by name. A failure is not reported as a problem.

        Args:
            names: all Services that this tick needs from the namespace.
        """
        if namespace not in self._selectors:
            path = resource_path("v1", "services", namespace)
            fetch = partial(_list_selectors, self._kube, path, names, self._deadline)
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

    def read[T](
        self, path: str, parse: Callable[[Mapping[str, Any]], T], missing: T | None = None
    ) -> Known[T] | Unknown:
        """GET and parse an API path, at most once per tick. If `missing` is given, return it for a 404."""
        return self._cached((path, ""), lambda: parse(self._kube.get(path, deadline=self._deadline)), missing)

    def read_object[T](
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

    def list_problems(self) -> list[Problem]:
        """Return the failures so far, and the warnings about single policies."""
        failures = [Problem(SYSTEM, message, partial=self.any_succeeded()) for message in self._problems]
        return [*failures, *(Problem(SYSTEM, reason, policy=key) for key, reason in self.policy_warnings.items())]

    def report_unknown(self, reason: str) -> Unknown:
        """Record a problem and return an `Unknown` reading with the same reason."""
        self._problems[reason] = None
        return Unknown(f"{SYSTEM}: {reason}")

    def _cached[T](self, key: _ReadKey, fetch: Callable[[], T], missing: T | None = None) -> Known[T] | Unknown:
        """Return the cached result for `key` as a reading."""
        answer = self._result(key, fetch)
        if isinstance(answer, NotFound) and missing is not None:
            return Known(missing)
        return self.report_unknown(answer.message) if isinstance(answer, DependencyError) else Known(answer)

    def _result[T](self, key: _ReadKey, fetch: Callable[[], T]) -> T | DependencyError:
        """Return the cached result or error for `key`, calling `fetch` on first use unless the server is down."""
        if key not in self._results:
            group = _api_group(key[0])
            self._results[key] = self._down or self._down_groups.get(group) or self._attempt(fetch, group)
        return cast("T | DependencyError", self._results[key])

    def _attempt[T](self, fetch: Callable[[], T], group: str) -> T | DependencyError:
        """Call `fetch` if the deadline has not passed, and return its result or the error."""
        if self._deadline.expired():
            self._down = TimedOut(SYSTEM, "no time left in the tick")
            return self._down
        try:
            return fetch()
        except _OUTAGE_ERRORS as error:
            self._record_failure(error, group)
            return drop_frames(error)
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


def _list_selectors(kube: KubeApi, path: str, names: Collection[str], deadline: Deadline) -> Selectors:
    """List the Services at an API path, and return the selector of each that has one, by its name."""
    query = {"fieldSelector": f"metadata.name={min(names)}"} if len(names) == 1 else None  # it cannot name several
    listed = kube.get(path, query=query, deadline=deadline)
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


def _parse_scale(raw: Mapping[str, Any]) -> tuple[ScaleView | None, str]:
    """Parse a scale subresource into its replica counts and pod selector."""
    live = parse_object(Scale, raw)
    return ScaleView(live.spec.replicas, live.status.replicas, live.metadata.uid), live.status.selector


def read_scale(
    calls: TickReader, api: str, kind: str, namespace: str, name: str
) -> Known[tuple[ScaleView | None, str]] | Unknown:
    """Read a workload's scale subresource and the label selector of its pods."""
    nothing: tuple[ScaleView | None, str] = (None, "")
    if kind in KINDS:  # the autoscaler that would name the workload does not exist
        return Known(nothing)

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
    return calls.read(f"{path}/scale", _parse_scale, missing=nothing)
