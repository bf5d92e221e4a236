"""Ticks of a GPU pool in which the load moves from one model to another, until the pool is too small."""

from trimtab_common.policy.gpu_pool import GpuPool
from trimtab_common.policy.schema import LoadPolicy
from trimtab_controller.model.gpu_pool import GpuAllocation, GpuShare
from trimtab_controller.model.plan import Plan
from trimtab_controller.model.reason import Code
from trimtab_controller.model.snapshot import ServiceSnapshot, Snapshot
from trimtab_controller.model.tick import TickReport

POOL = GpuPool.model_validate(
    {
        "apiVersion": "trimtab/v1",
        "kind": "GpuPool",
        "metadata": {"name": "h100", "namespace": "m"},
        "spec": {"gpus": 16},
    }
)
STARVED = Code.MissingData(what="<b>its reason</b>")


def member(name):
    spec = {"instances": {"selector": {"app": name}}, "signals": {"preset": "vllm"}, "routing": {}}
    metadata = {"name": name, "namespace": "m"}
    document = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": metadata, "spec": spec}
    return LoadPolicy.model_validate(document).with_gpu_pool(POOL)


def allocation(step):
    """Return the pool at a step from 0 to 5. At the last, `images` gets 3 of the 6 replicas that it needs."""
    chat, images = 1 + step, 13 - 2 * step
    shares = (
        GpuShare("m/chat", 1, 2, 1, chat, chat + 1, chat, 2 * chat),
        GpuShare("m/images", 0, 1, 1, 6, 7, images, images, STARVED if images < 7 else None),
    )
    return GpuAllocation("m/h100", 16, shares, other_gpus=1, missing_gpus=max(6 - images, 0))


def play(history):
    """Record all steps, and return the last tick."""
    history.keep([member("chat"), member("images")])
    for number in range(24):
        at = 1_700_000_000.0 + 15 * number
        services = {key: ServiceSnapshot(key, at, ()) for key in ("m/chat", "m/images")}
        plans = tuple(Plan(key, at, gpu_pool=allocation(number // 4)) for key in services)
        history.add(tick := TickReport(at, Snapshot(at, services), plans))
    return tick
