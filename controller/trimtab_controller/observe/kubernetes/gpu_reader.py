"""Read the GPUs that the members of a GPU pool hold."""

from functools import partial

from trimtab_common.policy.gpu_pool import GpuPool, PoolMember
from trimtab_common.scaler_kinds import HPA, KINDS
from trimtab_controller.model.gpu_pool import GpuUsage
from trimtab_controller.model.snapshot import (
    Known,
    NotAsked,
    Reading,
    Unknown,
)
from trimtab_controller.observe.kubernetes.gpus import LEADER_WORKER_SET, LWS_NAME_LABEL, gpu_usage
from trimtab_controller.observe.kubernetes.pod_selectors import PodSelector
from trimtab_controller.observe.kubernetes.tick_reader import PLURALS, TickReader, read_scale


def read_inactive_member_gpus(calls: TickReader, pool: GpuPool) -> Reading[int]:
    """Add up the GPUs that a pool's members with invalid policies hold. A replica of unknown size counts as one."""
    total = 0
    for member in pool.inactive_members:
        reading = read_gpu_usage(calls, member, pool.spec.resource)
        if isinstance(reading, Unknown):
            return reading
        usage = reading.value
        total += usage.pods * (member.gpus_per_replica or 1) if usage.gpus is None else usage.gpus
    return Known(total) if pool.inactive_members else NotAsked()


def read_gpu_usage(calls: TickReader, member: PoolMember, resource: str) -> Known[GpuUsage] | Unknown:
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
    scale = read_scale(calls, api, kind, namespace, name)
    if isinstance(scale, Unknown):
        return scale
    exists, selector = scale.value
    if exists is None:
        return Known(GpuUsage(None, 0))
    if kind == LEADER_WORKER_SET:  # its scale selects only the leaders
        selector = f"{LWS_NAME_LABEL}={name}"
    no_selector = Unknown(f"{kind} {namespace}/{name} selects no pods")
    pods = calls.pods(namespace, PodSelector(selector)) if selector else no_selector
    if isinstance(pods, Unknown):
        return pods
    usage = partial(gpu_usage, kind, pods=pods.value, resource=resource, stated_gpus=member.gpus_per_replica)
    # The shipped Role cannot name every kind. The pods of another kind still show what it holds.
    if_denied = None if kind in {*PLURALS, LEADER_WORKER_SET} else usage({})
    return calls.read_object(calls.workload_paths[namespace, kind, name], usage, if_denied)
