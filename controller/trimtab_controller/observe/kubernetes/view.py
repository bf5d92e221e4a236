"""What Kubernetes reported for one policy."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from trimtab_common.kubernetes.pods import Pod
from trimtab_controller.model.gpu_pool import GpuQuota, GpuUsage
from trimtab_controller.model.snapshot import HpaView, Known, NotAsked, Reading, ScaleView, Unknown, known
from trimtab_controller.observe.kubernetes.pod_selectors import PodSelector


@dataclass(frozen=True, slots=True)
class KubeView:
    """The autoscaler, scale subresource and pods that Kubernetes reported for one policy.

    Args:
        pods: the pods that the policy's selectors match; a `Known` list is complete.
        selected: whether `pods` holds only the scale target's pods.
        workload_selector: the label selector of the scale target's pods.
        service_selector: the pod selector of the policy's Service; `Known(None)` if there is no such Service.
        related_pods: with `selected`, the pods of the Service and of other workloads, if servers may be among them.
        related_selectors: the selectors of those other workloads, by workload.
        gpus: the workload's GPUs, for a member of a GPU pool.
        gpu_quota: that pool's ResourceQuota, if it has one.
        inactive_member_gpus: otherwise, the GPUs of its members whose policies are invalid, if there are any.
    """

    hpa: Reading[HpaView | None] = field(default_factory=NotAsked)
    scale: Reading[ScaleView | None] = field(default_factory=NotAsked)
    pods: Reading[tuple[Pod, ...]] = field(default_factory=NotAsked)
    selected: bool = False
    service_selector: Reading[Mapping[str, str] | None] = field(default_factory=NotAsked)
    related_pods: Reading[tuple[Pod, ...]] = field(default_factory=NotAsked)
    related_selectors: Mapping[str, PodSelector] = field(default_factory=dict)
    workload_selector: str = ""
    gpus: Reading[GpuUsage] = field(default_factory=NotAsked)
    gpu_quota: Reading[GpuQuota] = field(default_factory=NotAsked)
    inactive_member_gpus: Reading[int] = field(default_factory=NotAsked)

    @property
    def listed_pods(self) -> tuple[Pod, ...]:
        """Return all pods that were read. A pod may occur twice."""
        return (*(known(self.pods) or ()), *(known(self.related_pods) or ()))

    def service_or(self, last_known: Mapping[str, str] | None) -> Mapping[str, str] | None:
        """Return the Service's pod selector, or the last known one if Services cannot be read."""
        return last_known if isinstance(self.service_selector, Unknown) else known(self.service_selector)

    def with_pods(self, more: Known[tuple[Pod, ...]] | Unknown) -> KubeView:
        """Add pods from beside the scaled workload. After a failure, all such pods are unknown."""
        pods = self.related_pods if self.selected else self.pods
        if isinstance(more, Unknown):
            pods = more
        elif not isinstance(pods, Unknown):
            by_name = {pod.name: pod for pod in (*(known(pods) or ()), *more.value)}
            pods = Known(tuple(by_name[name] for name in sorted(by_name)))
        return replace(self, related_pods=pods) if self.selected else replace(self, pods=pods)
