"""Resolve `scaling.gpuPool` between policies and GPU pools.

An error never takes a model out of its pool, because it would then scale to its own ceiling with the others' GPUs.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from pydantic import ValidationError

from trimtab_common.errors import Fault
from trimtab_common.policy.cross_validation import PolicySource
from trimtab_common.policy.error_messages import describe_error, did_you_mean, error_path
from trimtab_common.policy.gpu_pool import GpuPool, GpuPoolMembership, PoolMember
from trimtab_common.policy.scaling import ReplicaRange, ScaleTarget
from trimtab_common.policy.schema import LoadPolicy, Mode
from trimtab_common.policy.yaml import one_line_text

_MEMBERSHIP = ("spec", "scaling", "gpuPool")


@dataclass(frozen=True, slots=True)
class StatedPool:
    """A `kind: GpuPool` document, and its pool if it is valid."""

    source: PolicySource
    pool: GpuPool | None


def with_gpu_pool_members(selected: Iterable[LoadPolicy], policies: Iterable[LoadPolicy]) -> list[LoadPolicy]:
    """Return the selected policies, followed by the other members of their GPU pools, with which they are decided."""
    chosen = {policy.key: policy for policy in selected}
    pools = {policy.gpu_pool.key for policy in chosen.values() if policy.gpu_pool}
    members = [policy for policy in policies if policy.gpu_pool and policy.gpu_pool.key in pools]
    return [*chosen.values(), *(policy for policy in members if policy.key not in chosen)]


def load_pools(sources: Sequence[PolicySource]) -> tuple[dict[str, StatedPool], list[Fault]]:
    """Validate the GPU pools' documents; return them by key, and the errors. A pool that is stated twice is invalid."""
    stated: dict[str, StatedPool] = {}
    faults: list[Fault] = []
    for source in sources:
        pool, own_faults = _load_pool(source)
        faults += own_faults
        if source.key in stated:
            first = stated[source.key].source
            where = f"{first.file}:{first.document.line_of(('metadata', 'name'))}"
            message = f"the GPU pool {one_line_text(source.key)} is already stated at {where}; remove one of them"
            faults.append(source.fault(("metadata", "name"), message))
            stated[source.key] = StatedPool(first, None)
        elif source.key:
            stated[source.key] = StatedPool(source, pool)
    return stated, faults


def _load_pool(source: PolicySource) -> tuple[GpuPool | None, list[Fault]]:
    """Validate one GPU pool's document; return the pool, or None if it is invalid, and its errors."""
    document = source.document
    try:
        pool = GpuPool.model_validate(document.value)
    except ValidationError as error:
        details = [one for one in error.errors(include_url=False) if error_path(one) not in document.faulty]
        faults = [source.fault(error_path(one), describe_error(one, GpuPool)) for one in details]
        return None, [*document.faults, *faults]
    faults = list(document.faults)
    if pool.spec.resourceQuota and (others := sorted(pool.namespaces - {pool.metadata.namespace})):
        message = (
            f"a ResourceQuota limits only its own namespace, {pool.metadata.namespace}, and not {', '.join(others)}; "
            "correct metadata.namespace, or state `gpus` instead"
        )
        faults.append(source.fault(("spec", "namespaces"), message))
    return (None if faults else pool), faults


def assign_gpu_pools(
    policies: Sequence[tuple[LoadPolicy, PolicySource]],
    stated: Mapping[str, StatedPool],
    last: Sequence[LoadPolicy],
    inactive: Sequence[PolicySource],
) -> tuple[dict[str, LoadPolicy], list[Fault]]:
    """Return the policies by key, each with the GPU pool that it names, and the errors.

    Args:
        last: the policies that were active until now. An invalid or missing pool keeps the version that they had.
        inactive: the documents of policies that are not in force because of errors.
    """
    last_pools = {policy.key: policy.gpu_pool for policy in last if policy.gpu_pool and policy.gpu_pool.has_size}
    pools = {pool.key: pool for pool in last_pools.values()}
    pools |= {key: item.pool for key, item in stated.items() if item.pool}
    faults: list[Fault] = []

    def resolve(source: PolicySource, name: str) -> str:
        """Return the key of a member's pool, and note the error if it may not join one of that name."""
        namespace = source.key.partition("/")[0]
        key, problem = _find_pool(name, namespace, stated)
        if not problem:
            return key
        faults.append(source.fault(_MEMBERSHIP, problem))
        return last_pools[source.key].key if source.key in last_pools else key

    joined = {
        policy.key: resolve(source, policy.spec.scaling.gpuPool.name)
        for policy, source in policies
        if policy.spec.scaling and policy.spec.scaling.gpuPool
    }
    targets = {_target_of(policy) for policy, _ in policies if policy.key in joined}
    absent: dict[str, list[PoolMember]] = {}
    for source in inactive:
        name = _pool_name(source)
        key = resolve(source, name) if name else ""
        member = _inactive_member(source) if name else None
        if member and (target := (member.namespace, member.target.kind, member.target.name)) not in targets:
            targets.add(target)
            absent.setdefault(key, []).append(member)
    resolved = {
        key: (pools.get(key) or GpuPool.of_unknown_size(key)).with_inactive_members(absent.get(key, ()))
        for key in set(joined.values())
    }
    assigned = {
        policy.key: policy.with_gpu_pool(resolved[joined[policy.key]]) if policy.key in joined else policy
        for policy, _ in policies
    }
    return assigned, faults


def _find_pool(name: str, namespace: str, stated: Mapping[str, StatedPool]) -> tuple[str, str]:
    """Return the key of the pool that a policy of this namespace names, and why it cannot join; empty if it can.

    The key of a pool that refuses the policy is not returned, so that it cannot take that pool's GPUs.
    """
    own_key = f"{namespace}/{name.rpartition('/')[2]}"
    exact = name if "/" in name else own_key
    named = [exact] if exact in stated else [key for key in stated if key.partition("/")[2] == name]
    if not named:
        hint = did_you_mean(name, [key if "/" in name else key.partition("/")[2] for key in stated])
        hint = one_line_text(hint, 200) or "; add a document of `kind: GpuPool` beside the policies"
        return exact, f"there is no GPU pool {one_line_text(name)}{hint}"
    open_pools = [key for key in named if (pool := stated[key].pool) is None or namespace in pool.namespaces]
    if not open_pools:
        return own_key, (
            f"the GPU pool {named[0]} does not list the namespace {one_line_text(namespace)}; "
            f"add it to spec.namespaces in {stated[named[0]].source.file}"
        )
    if len(open_pools) > 1:
        return own_key, f"several GPU pools have this name; write {' or '.join(map(one_line_text, open_pools))}"
    return open_pools[0], ""


def _target_of(policy: LoadPolicy) -> tuple[str, str, str] | None:
    """Return the namespace, kind and name of what a policy scales."""
    scaling = policy.spec.scaling
    if scaling is None:
        return None
    return (policy.metadata.namespace, scaling.scaleTargetRef.kind, scaling.scaleTargetRef.name)


def _pool_name(source: PolicySource) -> str:
    """Return the pool's name as an invalid policy writes it; empty if it names none."""
    written = source.get(*_MEMBERSHIP)
    name = written.get("name") if isinstance(written, dict) else written
    return name if isinstance(name, str) and source.key else ""


def _inactive_member(source: PolicySource) -> PoolMember | None:
    """Return the workload that an invalid policy names; None if that part is invalid too."""
    try:
        target = ScaleTarget.model_validate(source.get("spec", "scaling", "scaleTargetRef"))
    except ValidationError:
        return None
    try:
        gpus_per_replica = GpuPoolMembership.model_validate(source.get(*_MEMBERSHIP)).gpusPerReplica
    except ValidationError:
        gpus_per_replica = None
    return PoolMember(source.key, target, gpus_per_replica)


def check_minimums(stated: Mapping[str, StatedPool], policies: Sequence[LoadPolicy]) -> Iterator[Fault]:
    """Yield an error for each pool whose members' minimums exceed it, even with one GPU where a policy states none."""
    for key, item in stated.items():
        if item.pool is None or item.pool.spec.gpus is None:
            continue
        members = [policy for policy in policies if policy.gpu_pool and policy.gpu_pool.key == key]
        minimums = {policy.key: gpus for policy in members if (gpus := _least_gpus(policy))}
        if (total := sum(minimums.values())) > item.pool.spec.gpus:
            parts = ", ".join(f"{gpus} for {policy}" for policy, gpus in minimums.items())
            message = (
                f"the GPU pool has {item.pool.spec.gpus}, but its models' minReplicas take at least {total} "
                f"({parts}); add GPUs, or lower a minimum"
            )
            yield item.source.fault(("spec", "gpus"), message)


def _least_gpus(policy: LoadPolicy) -> int:
    """Return the GPUs that a member's minimum takes for certain. An HPA's own minimum is at least 1."""
    scaling = policy.spec.scaling
    if scaling is None or scaling.gpuPool is None or policy.spec.sleeps or policy.spec.mode is Mode.OBSERVE:
        return 0
    minimum = scaling.minReplicas.from_ if isinstance(scaling.minReplicas, ReplicaRange) else scaling.minReplicas
    replicas = minimum if "minReplicas" in scaling.named_fields else 1
    return replicas * (scaling.gpuPool.gpusPerReplica or 1)
