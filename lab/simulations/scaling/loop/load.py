"""A scene's clients, and the smallest fixed fleet that would have served them."""

import asyncio
from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from math import ceil
from random import Random

from lab.models.haproxy import Haproxy
from lab.models.servers.calls import Balancer, Call, Reply
from lab.models.servers.plain import Server
from lab.simulations.gateway.scripted import Fleet, play_peer
from lab.simulations.scaling.loop.scenes import TASK_KINDS, ScalingScene
from trimtab.integrations.target import SESSION_HEADER

SLO_QUANTILE = 0.95
PATIENCE_SLOS = 3
"""Clients give up after this multiple of the latency target."""
POLLS_PER_TASK = 2
MAX_POLL_SECONDS = 25.0
RECONNECT_SECONDS = 5.0


class Load:
    """Clients that do not retry.

    Attributes:
        endings: how many requests were `on time`, `late`, `refused`, or `cut` by a pod's exit.
    """

    def __init__(self, scene: ScalingScene, balancer: Balancer, servers: Mapping[str, Server]) -> None:
        self._scene = scene
        self._balancer = balancer
        self._servers = servers
        self._now = asyncio.get_running_loop().time
        self._started_at = self._now()
        self.endings = Counter[str]()

    async def play(self) -> None:
        """Send all requests, and return when they have ended."""
        async with asyncio.TaskGroup() as tasks:
            for call in self._scene.draw_calls():
                await asyncio.sleep(self._started_at + call.at_seconds - self._now())
                tasks.create_task(self._complete(call))

    async def hold_socket(self, number: int) -> None:
        """Keep an idle WebSocket open. With stated slots it names a session, as it would otherwise hold a slot."""
        has_id = self._scene.states_slots or self._scene.kind == "comfyui"
        path = f"/ws?clientId={Random(number).getrandbits(128):032x}" if has_id else "/ws"
        while (seconds := self._started_at + self._scene.load_seconds - self._now()) > 0:
            await self._balancer.send(Call(seconds=seconds, method="GET", path=path, is_poll=True, is_websocket=True))
            await asyncio.sleep(RECONNECT_SECONDS)

    async def _complete(self, call: Call) -> None:
        if self._scene.upload_seconds and call.number % 3 == 0:
            call = replace(call, upload_seconds=self._scene.upload_seconds)
        try:
            async with asyncio.timeout(call.upload_seconds + PATIENCE_SLOS * self._scene.slo_seconds):
                ending = await self._send(call)
        except TimeoutError:
            ending = "late"
        self.endings[ending] += 1

    async def _send(self, call: Call) -> str:
        due_at = self._now() + call.upload_seconds + self._scene.slo_seconds
        if self._scene.kind == "comfyui":  # without a session, all would count as one client, and get one server
            call = replace(call, headers=((SESSION_HEADER, str(call.number)),))
        reply = await self._balancer.send(call)
        if reply.status >= 400:
            return "cut" if reply.server else "refused"
        if self._scene.kind in TASK_KINDS and not await self._fetch_result(call, reply):
            return "cut"
        return "on time" if self._servers[reply.server].finished_at[call.number] <= due_at else "late"

    async def _fetch_result(self, call: Call, submission: Reply) -> bool:
        """Poll a task until it ends, and return whether its result has arrived."""
        (task_id,) = (submission.document or {}).values()
        path = f"/history/{task_id}" if self._scene.kind == "comfyui" else f"/tasks/{task_id}"
        while True:
            await asyncio.sleep(min(self._scene.work_seconds / POLLS_PER_TASK, MAX_POLL_SECONDS))
            reply = await self._balancer.send(Call(method="GET", path=path, headers=call.headers, is_poll=True))
            if reply.status != 200 or reply.server != submission.server:
                return False
            if any((reply.document or {}).values()):
                return True


def find_fixed_replicas(scene: ScalingScene) -> int | None:
    """Return the smallest fleet within the scene's bounds that meets the SLO behind one queue; None if none does."""
    calls = scene.draw_calls()
    spec = replace(scene.server_spec, kind="queue") if scene.kind in TASK_KINDS else scene.server_spec
    busy_slots = SLO_QUANTILE * sum(call.seconds for call in calls) / (scene.load_seconds + scene.slo_seconds)
    for replicas in range(max(ceil(busy_slots / scene.slots), scene.min_replicas), scene.max_replicas + 1):
        run = play_peer(Fleet(spec, [1.0] * replicas), calls, partial(Haproxy, maxconn=scene.slots))
        if sum(seconds <= scene.slo_seconds for seconds in run.latencies) >= SLO_QUANTILE * len(calls):
            return replicas
    return None
