"""Plays given requests on a given fleet in virtual time, for tests and benchmarks that need no random scene."""

import asyncio
import json
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from lab.clock import loop
from lab.models.servers.calls import Balancer, Call
from lab.models.servers.plain import Server, ServerSpec, build_servers
from lab.simulations.gateway.backlog import BacklogSpec, ModelledBacklog
from lab.simulations.gateway.clients import Clients, ClientSpec, Record
from lab.simulations.gateway.gateway import Gateway, serve
from lab.simulations.gateway.redis import run_redis
from lab.simulations.gateway.scenes import Scene
from lab.simulations.gateway.stored_jobs import StoredBacklog
from trimtab_gateway.services.service import Service


class Fleet(NamedTuple):
    """The servers of a run."""

    spec: ServerSpec
    speeds: Sequence[float] = (1.0, 1.0)

    @classmethod
    def of(cls, scene: Scene) -> Fleet:
        """Return a scene's servers, without its events."""
        return cls(scene.server_spec, scene.speeds)


class Jobs(NamedTuple):
    """A backlog that runs from the start for this long."""

    draw: Callable[[], Call]
    seconds: float


@dataclass
class Run:
    """The state of a run, during it and afterwards. `started_at` is the loop's time at the start of the traffic."""

    servers: list[Server]
    gateway: Gateway | None = None
    records: list[Record] = field(default_factory=list)
    job_records: list[Record] = field(default_factory=list)
    started_at: float = field(default_factory=lambda: asyncio.get_running_loop().time())

    @property
    def service(self) -> Service:
        """The gateway's service."""
        if self.gateway is None:
            raise ValueError("this run has no gateway")
        return self.gateway.service

    @property
    def latencies(self) -> list[float]:
        """Those of the requests that have succeeded, in the order of their ends."""
        return [record.seconds for record in self.records if record.reply.status == 200]

    def count(self, status: int) -> int:
        """Return how many requests have ended with a status."""
        return sum(record.reply.status == status for record in self.records)


type Step = tuple[float, Callable[[Run], object]]
"""A time, and a function that then observes or changes the run."""


def play(
    fleet: Fleet,
    calls: Iterable[Call] = (),
    flags: Sequence[str] = (),
    *,
    steps: Iterable[Step] = (),
    jobs: Jobs | None = None,
    clients: ClientSpec | None = None,
) -> Run:
    """Play requests behind `trimtab serve FLAGS`, until they and the jobs have ended."""

    async def main() -> Run:
        servers = build_servers(*fleet)
        all_flags = [*flags, "--jobs"] if jobs else flags
        async with serve(servers, all_flags) as gateway, asyncio.TaskGroup() as tasks:
            run = Run(servers, gateway)
            for seconds, step in steps:
                asyncio.get_running_loop().call_later(seconds, step, run)
            if jobs:
                backlog = ModelledBacklog(gateway.envoy, gateway.count_job_slots, BacklogSpec())
                run.job_records = backlog.records
                tasks.create_task(backlog.run(jobs.draw))
                asyncio.get_running_loop().call_later(jobs.seconds, backlog.stop)
            senders = Clients(gateway.envoy, clients)
            run.records = senders.records
            await senders.play(calls)
        return run

    return loop.run(main())


def policy_flag(folder: Path, **spec: object) -> str:
    """Write a policy with these sections, and return the flag that names it."""
    path = folder / "policy.yaml"
    policy = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": "images"}, "spec": spec}
    path.write_text(json.dumps(policy), encoding="utf-8")
    return f"--policy={path}"


def play_peer(fleet: Fleet, calls: Iterable[Call], build_balancer: Callable[[list[Server]], Balancer]) -> Run:
    """Play requests behind another load balancer."""

    async def main() -> Run:
        run = Run(build_servers(*fleet))
        run.records = await Clients(build_balancer(run.servers)).play(calls)
        return run

    return loop.run(main())


def play_stored(fleet: Fleet, calls: Sequence[Call], flags: Sequence[str] = ()) -> Run:
    """Submit requests as jobs to `trimtab serve --jobs FLAGS`. Give up after twice the time of one slot."""
    timeout_seconds = 2 * sum(call.seconds + fleet.spec.load_seconds for call in calls) / min(fleet.speeds)

    async def main() -> Run:
        servers = build_servers(*fleet)
        with run_redis() as url:
            async with serve(servers, [*flags, "--jobs"]) as gateway:
                backlog = StoredBacklog([gateway], url)
                run = Run(servers, gateway, backlog.records)
                with suppress(TimeoutError):
                    await asyncio.wait_for(backlog.complete(calls), timeout_seconds)
        return run

    return loop.run(main())
