"""The PromQL query for a service's GPUs per replica, from the resources that its pods declare. No I/O."""

WHOLE_DEVICES = (
    ".+_(com|ai)_gpu",  # NVIDIA, AMD, and other vendors that follow their naming
    "gpu_intel_com_(i915|xe)",
    "habana_ai_gaudi",
    "google_com_tpu",
    "aws_amazon_com_neuron(device)?",
    "huawei_com_[Aa]scend[0-9]+[A-Z]?",
    "cambricon_com_mlu",
    "hygon_com_dcu",
)
"""Patterns of the resources that count whole accelerators, as kube-state-metrics spells them.

Time-sliced GPUs (`nvidia.com/gpu.shared`) are left out, because their share of a device is not known.
"""
MIG_DEVICE = "nvidia_com_mig_([1-7])g_.+"
"""The pattern of MIG instances, such as `nvidia.com/mig-3g.40gb`. Its group is the number of compute slices."""
MIG_SIZES = (1, 2, 3, 4, 7)
SLICES_PER_GPU = 7
"""The compute slices of an A100, H100, H200 or B200."""
WORKER_POD = "(.+)-[0-9]+"
"""The name of a LeaderWorkerSet's worker pod. Its group is the name of the leader pod."""


def gpus_per_replica_query(pods: str, instances: str, pod_label: str) -> str:
    """Build the query for the mean GPUs of the replicas that declare any, counting their worker pods too.

    Args:
        pods: label matchers for the service's namespace.
        instances: PromQL for series of the service's instances.
        pod_label: the label of those series that holds the pod's name.
    """
    replicas = _with_label(f"group by ({pod_label}) ({instances})", "replica", pod_label, "(.+)")
    by_pod = _gpus_by_pod(pods)
    leaders, workers = (
        f"({_with_label(by_pod, 'replica', 'pod', name)} and on (replica) {replicas})" for name in ("(.+)", WORKER_POD)
    )
    return f"avg(sum by (replica) ({leaders} or on (pod) {workers}))"


def _gpus_by_pod(pods: str) -> str:
    """Build the query for each pod's GPUs. A device that is requested, limited or scraped twice counts once."""
    where = f'resource=~"{"|".join((*WHOLE_DEVICES, MIG_DEVICE))}",{pods}'
    declared = " or ".join(
        f"last_over_time(kube_pod_container_resource_{kind}{{{where}}}[120s])" for kind in ("requests", "limits")
    )
    devices = _with_label(f"max by (pod, container, resource) ({declared})", "slices", "resource", MIG_DEVICE)
    fractions = " or ".join(
        f'label_replace(vector({size}/{SLICES_PER_GPU}), "slices", "{size}", "", "")' for size in MIG_SIZES
    )
    return f"sum by (pod) ({devices} * on (slices) group_left () (vector(1) or {fractions}))"


def _with_label(query: str, label: str, source: str, pattern: str) -> str:
    """Set `label` to the first group of `pattern` in the series whose `source` label matches it."""
    return f'label_replace({query}, "{label}", "$1", "{source}", "{pattern}")'
