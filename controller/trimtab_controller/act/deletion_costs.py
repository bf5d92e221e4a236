"""Make a scale-down remove idle pods first, by giving the others a `pod-deletion-cost` while it lasts.

An HPA acts up to one sync period after its bounds change, or minutes later if it stabilizes. Work moves between the
pods meanwhile, so the costs also follow it between ticks. A failure is reported, and never blocks the scale-down.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from trimtab._clock import Clock, Timer
from trimtab._outage_log import Outage
from trimtab._project import DOCS
from trimtab_common.deadline import Deadline
from trimtab_common.errors import Denied, DependencyError, NotFound
from trimtab_common.kubernetes.client import FIELD_MANAGER, KubeApi, resource_path
from trimtab_common.kubernetes.pods import DELETION_COST, OWN_DELETION_COST
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_controller.hpa_documents.scale_down import expects_scale_down
from trimtab_controller.model.fence import Fence
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.snapshot import ServiceSnapshot, known
from trimtab_controller.model.traffic import EndpointTraffic, Traffic

STATE_COST = 1
RUNNING_COST = 2
REFRESH_SECONDS = 1.0
"""How often the gateways report. Work that starts this shortly before the autoscaler acts is not protected."""
MAX_REFRESH_PATCHES = 5
"""For each policy and refresh. More would follow short requests better, but those end within any grace period."""
REPLICA_SET_KINDS = frozenset({"Deployment", "ReplicaSet", "Rollout"})
"""Only a ReplicaSet reads the cost. A StatefulSet always removes its last pod."""

type ReadTraffic = Callable[[Sequence[LoadPolicy]], Mapping[str, Traffic | None]]


@dataclass(slots=True)
class _Workload:
    """The pods of one policy that have no cost from someone else. Both mappings are by pod name.

    Args:
        busy_workers: the pods that may run a task of the backlog; None unless their broker shows that.
    """

    policy: LoadPolicy
    fence: Fence
    endpoints: Mapping[str, Sequence[str | None]]
    costs: dict[str, int]
    is_shrinking: bool
    busy_workers: Collection[str] | None = None

    def changes(self, traffic: Traffic | None) -> list[tuple[str, int]]:
        """Return the pods whose cost is outdated, with the new one, highest first."""
        wanted = {pod: self._wanted_cost(pod, traffic) for pod in self.costs}
        return sorted(wanted.items() - self.costs.items(), key=lambda change: (-change[1], change[0]))

    def _wanted_cost(self, pod: str, traffic: Traffic | None) -> int:
        """Return the cost that a pod should have. Missing data lowers none."""
        if not self.is_shrinking:
            return 0
        task_cost = RUNNING_COST if pod in (self.busy_workers or ()) else 0
        if traffic is None:
            has_only_tasks = self.busy_workers is not None and self.policy.spec.routing is None
            return task_cost if has_only_tasks else max(task_cost, self.costs[pod])
        cost = max(task_cost, *(_cost_of(traffic.on(endpoint)) for endpoint in self.endpoints[pod]))
        return cost if traffic.is_complete else max(cost, self.costs[pod])


class DeletionCosts:
    """Writes the deletion costs of the workloads that are about to shrink, and removes them afterwards."""

    def __init__(self, kube: KubeApi, read_traffic: ReadTraffic, warn: Callable[[str], None], clock: Clock) -> None:
        self._kube = kube
        self._read_traffic = read_traffic
        self._warn = warn
        self._clock = clock
        self._followed: dict[str, _Workload] = {}
        """The workloads to refresh between ticks, by policy key."""
        self._outages: defaultdict[str, Outage] = defaultdict(Outage)
        """The failing writes, by namespace."""
        self._timer: Timer | None = None
        self._lock = threading.Lock()

    def update(
        self, policy: LoadPolicy, plan: Plan, service: ServiceSnapshot, fence: Fence, deadline: Deadline
    ) -> None:
        """Write one policy's costs. Call this before its plan is applied."""
        hpa = known(service.hpa)
        scale = known(service.scale)
        if policy.spec.mode is not Mode.ENFORCE or policy.spec.scaling is None:
            self._release({policy.key})
            return
        if hpa is None or scale is None or hpa.spec.target_kind not in REPLICA_SET_KINDS:
            return
        traffic = known(service.traffic)
        with self._lock:
            previous = self._followed.pop(policy.key, None)
            endpoints, costs = _own_pods(service)
            if previous is not None:  # a refresh may have written since the pods were listed
                costs = {pod: previous.costs.get(pod, cost) for pod, cost in costs.items()}
            awaits_replica_set = any(costs.values()) and scale.status_replicas > scale.spec_replicas
            is_shrinking = awaits_replica_set or expects_scale_down(plan, hpa, scale.spec_replicas)
            workload = _Workload(policy, fence, endpoints, costs, is_shrinking, _busy_workers(service))
            is_written = self._write(workload, workload.changes(traffic), deadline)
            if is_written and is_shrinking and traffic is not None:
                self._followed[policy.key] = workload
                self._schedule_refresh()

    def retain_only(self, kept: Collection[str]) -> None:
        """Have the costs of all other policies removed."""
        self._release(set(self._followed) - set(kept))

    def close(self) -> None:
        """Stop refreshing. The costs stay for the autoscaler, and the next controller removes them."""
        with self._lock:
            self._followed.clear()
            if self._timer is not None:
                self._timer.cancel()

    def _release(self, policies: set[str]) -> None:
        """Have the next refreshes remove these policies' costs."""
        with self._lock:
            for key in policies & self._followed.keys():
                self._followed[key].is_shrinking = False

    def _schedule_refresh(self) -> None:
        if self._followed and self._timer is None:
            self._timer = self._clock.call_later(REFRESH_SECONDS, self._refresh)

    def _refresh(self) -> None:
        """Bring the costs up to date. A workload whose write fails is left to the next tick."""
        with self._lock:
            self._timer = None
            policies = [workload.policy for workload in self._followed.values()]
        traffic = self._read_traffic(policies)  # without the lock, so that a hanging Redis delays no tick
        deadline = Deadline.after(REFRESH_SECONDS, self._clock)
        with self._lock:
            for key, workload in tuple(self._followed.items()):
                changes = workload.changes(traffic.get(key))[:MAX_REFRESH_PATCHES]
                is_needed = workload.fence.valid() and (workload.is_shrinking or changes)
                if not is_needed or not self._write(workload, changes, deadline):
                    del self._followed[key]
            self._schedule_refresh()

    def _write(self, workload: _Workload, changes: Sequence[tuple[str, int]], deadline: Deadline) -> bool:
        """Patch the pods until one fails, and return whether none did."""
        namespace = workload.policy.metadata.namespace
        for pod, cost in changes:
            if not (workload.fence.valid() and workload.fence.covers(workload.policy.key)):
                return False
            value = str(cost) if cost else None
            patch = {"metadata": {"annotations": {DELETION_COST: value, OWN_DELETION_COST: value}}}
            path = resource_path("v1", "pods", namespace, pod)
            try:
                self._kube.merge(path, patch, query={"fieldManager": FIELD_MANAGER}, deadline=deadline)
            except NotFound:
                del workload.costs[pod]
            except DependencyError as error:
                self._report(workload.policy, error)
                return False
            else:
                workload.costs[pod] = cost
                self._outages[namespace].record_success(self._clock.monotonic())
        return True

    def _report(self, policy: LoadPolicy, error: DependencyError) -> None:
        """Warn about a failure, unless it repeats an earlier one."""
        if isinstance(error, Denied) and policy.spec.backlog is not None and policy.spec.routing is None:
            return  # a worker finishes its tasks when it stops, so the component is optional
        namespace = policy.metadata.namespace
        if self._outages[namespace].record_failure(type(error).__name__, self._clock.monotonic()):
            remedy = f"; add the component deletion-cost ({DOCS}/operate.md)" if isinstance(error, Denied) else ""
            self._warn(f"a scale-down in {namespace} may remove busy pods before idle ones: {error.message}{remedy}")


def _own_pods(service: ServiceSnapshot) -> tuple[dict[str, list[str | None]], dict[str, int]]:
    """Return the endpoints and the current cost of each pod of the scaled workload whose cost may be written."""
    endpoints: dict[str, list[str | None]] = {}
    costs = {}
    for instance in service.instances:
        is_replica = not instance.terminating and instance.name not in service.others
        if instance.pod and is_replica and instance.deletion_cost is not None:
            endpoints.setdefault(instance.pod, []).append(instance.endpoint)
            costs[instance.pod] = instance.deletion_cost
    return endpoints, costs


def _busy_workers(service: ServiceSnapshot) -> set[str] | None:
    """Return the pods that may run a task of the backlog; None unless their broker shows that."""
    backlog = known(service.backlog)
    if backlog is None or backlog.busy_instances is None:
        return None
    return {each.pod for each in service.instances if each.pod and each.name in backlog.busy_instances}


def _cost_of(work: EndpointTraffic) -> int:
    """Return the cost of losing a server. An idle one has Kubernetes' default, so it needs no annotation."""
    if work.is_idle:
        return 0
    return RUNNING_COST if work.running else STATE_COST
