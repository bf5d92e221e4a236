"""The kinds of fault: how each is injected, whose calls it may fail, and how the product must name it."""

import asyncio
import os
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

from lab.soak.plan import Fault
from lab.soak.server import State
from lab.soak.system import System, wait_for
from lab.soak.traffic import LENGTHS, Traffic
from trimtab_gateway.pool.progress import MIN_OVERDUE_SECONDS, OVERDUE_FACTOR

IMPATIENT_LOAD = 0.2
"""Abandoned requests, as a share of the capacity. The gateway has to assume that a server finishes them."""
POISON_JOBS = 2
"""More would pause their tenant's jobs, by design, until another of those succeeds."""
BACKLOG_WAIT_SECONDS = 180.0
"""How long a fault's jobs may wait for earlier ones. The fault has no effect until then."""
FLOOD_SECONDS = 10
"""A flood's work for the whole service. Beside the other traffic, it lasts several times as long."""


@dataclass(frozen=True)
class Injection:
    """One fault, the running system that it acts on, and the addresses of the servers that it has affected."""

    fault: Fault
    system: System
    traffic: Traffic
    servers: list[str]


@dataclass(frozen=True)
class Kind:
    """A kind of fault.

    Attributes:
        inject: causes the fault, and returns once it is over.
        scope: the calls that it may fail or delay. `tenant` means one tenant's stored jobs in one service,
            and `server` the calls that the faulty server has received.
        evidence: a pattern for a new log line or a changed metric, where SERVICE stands for the service's name.
        target: faults with the same target run one after the other, because one would undo or hide the other.
    """

    inject: Callable[[Injection], Awaitable[None]]
    scope: Literal["none", "server", "tenant", "service", "jobs", "all"]
    evidence: str = ""
    target: str = "SERVICE"


async def _set_state(state: State, count: int | None, at: Injection) -> None:
    servers = at.system.replicas(at.fault.service)[:count]
    at.servers.extend(server.address for server in servers)
    for server in servers:
        server.state = state
    await asyncio.sleep(at.fault.seconds)
    for server in servers:
        server.state = "healthy"


async def _hang_server(at: Injection) -> None:
    """Hang for longer than other faults last, because at first that looks like a slow request."""
    service = at.fault.service
    longest_seconds = 0.0 if service.is_llm or service.runs_tasks else max(LENGTHS) * service.work_seconds
    longer = replace(at.fault, seconds=at.fault.seconds + max(MIN_OVERDUE_SECONDS, OVERDUE_FACTOR * longest_seconds))
    await _set_state("hanging", 1, replace(at, fault=longer))


async def _crash_servers(count: int | None, at: Injection) -> None:
    servers = at.system.replicas(at.fault.service)[:count]
    at.servers.extend(server.address for server in servers)
    for server in servers:
        await server.stop()
    await asyncio.sleep(at.fault.seconds)
    for server in servers:
        if server in at.system.servers:  # its pod may have been deleted meanwhile
            await server.start()


async def _abandon_requests(at: Injection) -> None:
    rps = IMPATIENT_LOAD * at.fault.service.capacity_rps
    for number in range(int(at.fault.seconds * rps)):
        at.traffic.send("impatient", at.fault.service, at.fault.tenant, stream=bool(number % 2))
        await asyncio.sleep(1 / rps)


async def _submit_jobs(count: int, at: Injection, **fields: object) -> None:
    jobs = [at.traffic.send("job", at.fault.service, at.fault.tenant, **fields) for _ in range(count)]
    await wait_for(lambda: jobs[0].receipt.servers, BACKLOG_WAIT_SECONDS)
    await asyncio.sleep(at.fault.seconds)


async def _take_down(component: str, at: Injection) -> None:
    async with at.system.outage(component):
        await asyncio.sleep(at.fault.seconds)


async def _restart_gateway(at: Injection, *, kill: bool) -> None:
    began_at = time.monotonic()
    await at.system.restart_gateway(kill=kill)
    at.system.last_restarts[at.system.urls[0]] = (began_at, time.monotonic())


async def _freeze_redis(at: Injection) -> None:
    pid = at.system.pids()["redis"]
    os.kill(pid, signal.SIGSTOP)
    try:
        await asyncio.sleep(at.fault.seconds)
    finally:
        os.kill(pid, signal.SIGCONT)


async def _fill_storage(at: Injection) -> None:
    with at.system.redis_client() as redis:
        limit = redis.config_get("maxmemory")["maxmemory"]
        redis.config_set("maxmemory", redis.info("memory")["used_memory"] // 2)
        await asyncio.sleep(at.fault.seconds)
        redis.config_set("maxmemory", str(limit))


def _warning(topic: str) -> str:
    return rf'(?i)^(?=.*"level": ?"(warning|error)").*({topic})'


_ERRORS = r"^trimtab_gateway_failures_total(?=.*SERVICE).*server_error"
_STALLED = r'^trimtab_gateway_(servers|failures_total)(?=.*SERVICE).*"(stalled|timeout|unanswered)"'
_UNHEALTHY = r'^trimtab_gateway_(servers(?!.*"healthy")|failures_total(?=.*no_server)).*SERVICE'
_UNHEALTHY += r'|"removed": \["SERVICE-|kubectl describe pod SERVICE-'  # in a cluster, the controller names the pod

SERVE_KINDS = {
    "server-fails": Kind(partial(_set_state, "failing", 1), "server", _ERRORS),
    "service-fails": Kind(partial(_set_state, "failing", None), "service", _ERRORS),
    "server-hangs": Kind(_hang_server, "server", _STALLED),
    "service-loads": Kind(partial(_set_state, "loading", None), "service", _UNHEALTHY),
    "server-leaves": Kind(partial(_crash_servers, 1), "server", _UNHEALTHY),
    "service-leaves": Kind(partial(_crash_servers, None), "service", _UNHEALTHY),
    "rollout": Kind(lambda at: at.system.roll_out(at.fault.service), "none"),
    "impatient-clients": Kind(_abandon_requests, "none"),
    "poison-jobs": Kind(partial(_submit_jobs, POISON_JOBS, poison=True), "tenant", _ERRORS),
    "job-flood": Kind(lambda at: _submit_jobs(int(FLOOD_SECONDS * at.fault.service.capacity_rps), at), "tenant"),
    "redis-killed": Kind(partial(_take_down, "redis"), "jobs", _warning("redis"), "gateway"),
    "redis-hangs": Kind(_freeze_redis, "jobs", _warning("redis"), "gateway"),
    "storage-full": Kind(_fill_storage, "jobs", "^trimtab_gateway_job_storage_full", "gateway"),
    "gateway-restarts": Kind(partial(_restart_gateway, kill=False), "all", target="gateway"),
    "gateway-killed": Kind(partial(_restart_gateway, kill=True), "all", target="gateway"),
}
KINDS = SERVE_KINDS | {
    "prometheus-down": Kind(partial(_take_down, "prometheus"), "none", _warning("prometheus"), "controller"),
    "api-server-hangs": Kind(partial(_take_down, "api"), "none", _warning("kubernetes|api server"), "controller"),
    "controller-killed": Kind(partial(_take_down, "controller"), "none", target="controller"),
    "node-lost": Kind(partial(_take_down, "node"), "all", target="controller"),
}
