"""The real picker of `trimtab gateway`, which follows a policy and the simulated pods."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext
from functools import partial
from random import Random

from lab.clock.loop import LoopClock
from lab.simulations.gateway.envoy import Envoy
from lab.simulations.gateway.gateway import STARTUP_SECONDS, Gateway
from lab.simulations.gateway.network import connect_to
from lab.simulations.scaling.loop.deployment import Deployment
from lab.simulations.scaling.loop.manifests import LABELS, NAME
from trimtab.balancer.shared_state import SharedState
from trimtab_common.policy.schema import LoadPolicy
from trimtab_gateway.commands.gateway.policies import pod_rule
from trimtab_gateway.pool.cluster import Namespace, Pod
from trimtab_gateway.pool.settings import ServiceSettings
from trimtab_gateway.server import PickerServer
from trimtab_gateway.services.policy_services import PolicyFile, PolicyServices, Sources
from trimtab_gateway.services.service import Shared

SLOW_TIMERS = {
    "trimtab_gateway.admission.exchange.RECHECK_SECONDS": 3.0,
    "trimtab_gateway.admission.exchange.RENEW_SECONDS": 30.0,
    "trimtab_gateway.server.POLL_SECONDS": 60.0,
    "trimtab_gateway.pool.poller.TICK_SECONDS": 4.0,
    "trimtab_gateway.pool.upkeep.REFRESH_SECONDS": 4.0,
    "trimtab_gateway.pool.watcher.INTERVAL_SECONDS": 10.0,
    "trimtab_gateway.services.policy_services.REREAD_SECONDS": 3600.0,
}
"""Polling at the real intervals would take most of the CPU time."""


@asynccontextmanager
async def run_gateway(policy: LoadPolicy, deployment: Deployment, seed: int) -> AsyncIterator[Gateway]:
    """Run one gateway without Redis."""
    clock = LoopClock()
    files = {policy.key: PolicyFile(ServiceSettings.from_policy(policy.spec), pod_rule(policy, [policy]))}
    sources = Sources(
        policies=[policy.key],
        namespaces=(),
        connect=lambda _: None,
        create_state=partial(SharedState, clock=clock),
        read_files=lambda: files,
        watch=partial(_watch, deployment),
    )
    process = PickerServer(Shared(clock=clock, random=Random(seed)))
    with connect_to(deployment.servers), PolicyServices(sources, process.directory, process.tasks):
        process.tasks.start(partial(process.run, until=lambda: False))
        try:
            await asyncio.sleep(STARTUP_SECONDS)
            yield Gateway(process.picker, Envoy(process.picker, deployment.servers, Random(f"envoy {seed}")))
            process.tasks.check()
        finally:
            await process.tasks.stop()


def _watch(deployment: Deployment, namespace: Namespace) -> AbstractContextManager[None]:
    def update() -> None:
        ready = (pod for pod in deployment.pods.values() if pod.is_ready)
        pods = (Pod(pod.name, pod.ip, pod.ready_at, pod.is_terminating, f"Deployment/{NAME}", LABELS) for pod in ready)
        namespace.pods.replace({pod.name: pod for pod in pods})

    namespace.services.replace({NAME: LABELS})
    deployment.on_change = update
    update()
    return nullcontext()
