"""`trimtab serve --jobs` with its private Redis, in front of servers that a URL file lists."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial

import yaml
from redis import Redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from lab.ports import free_port
from lab.process import LabError, Process, http_ready
from lab.serve import TRIMTAB
from lab.soak.plan import Service
from lab.soak.server import Server
from lab.soak.system import DRAIN_SECONDS, System, child_pids, wait_for
from trimtab_common.state_dir import SOCKET_NAME

URL_FILE_SECONDS = 5.0
"""The time that the gateway gets to notice that a server was removed, before that server stops."""


class ServeSystem(System):
    """The product on one machine."""

    async def start(self) -> None:
        """Start the servers and `serve`."""
        self.urls = [f"http://127.0.0.1:{free_port()}"]
        self.metrics_urls = [f"{self.urls[0]}/metrics"]
        (self.folder / "policies").mkdir()
        for service in self.plan.services:
            spec = {
                "concurrency": {"perInstance": service.slots},
                "slo": {"latency": "30s"},
                "routing": {"combine": service.combines},
            }
            policy = {"apiVersion": "trimtab/v1", "kind": "LoadPolicy", "metadata": {"name": service.name}}
            if not service.is_llm:
                (self.folder / f"policies/{service.name}.yaml").write_text(yaml.safe_dump(policy | {"spec": spec}))
            for _ in range(service.replicas):
                await self._add_server(service)
        await asyncio.to_thread(self._launch)

    def pids(self) -> dict[str, int]:
        """Return the process IDs of `serve` and its children."""
        return {"serve": self._process.pid} | child_pids(self._process.pid)

    def redis_client(self) -> Redis:
        """Connect to the private Redis."""
        return Redis(
            unix_socket_path=str(self.folder / "state" / SOCKET_NAME), socket_timeout=2, retry=Retry(NoBackoff(), 0)
        )

    async def restart_gateway(self, *, kill: bool) -> None:
        """Signal only `serve` itself, which must take care of its children."""
        self._process.signal(signal.SIGKILL if kill else signal.SIGTERM)
        if not await wait_for(lambda: not self._process.running(), DRAIN_SECONDS):
            raise LabError(f"serve is still running {DRAIN_SECONDS:g} s after SIGTERM")
        await asyncio.to_thread(self._launch)

    async def roll_out(self, service: Service) -> None:
        """Replace the servers in the URL file, one at a time."""
        for server in self.replicas(service):
            self.servers.remove(server)
            await self._add_server(service)
            await asyncio.sleep(URL_FILE_SECONDS)
            await wait_for(partial(getattr, server, "is_drained"), DRAIN_SECONDS)
            await server.stop()

    @asynccontextmanager
    async def outage(self, component: str) -> AsyncIterator[None]:
        """Kill a child, which `serve` must restart by itself."""
        os.kill(self.pids()[component], signal.SIGKILL)
        yield

    async def _add_server(self, service: Service) -> None:
        server = Server(service, "127.0.0.1", free_port(), self.receipts)
        await server.start()
        self.servers.append(server)
        draft = self.folder / "urls.part"
        draft.write_text("".join(f"{each.service.name}=http://{each.address}\n" for each in self.servers))
        draft.replace(self.folder / "urls")

    def _launch(self) -> None:
        command = [*TRIMTAB, "serve", *self.draw_flags(), f"--listen={self.urls[0].removeprefix('http://')}"]
        command += [f"--url-file={self.folder}/urls", f"--policy={self.folder}/policies", "--envoy-workers=1"]
        command += [f"--state-dir={self.folder}/state"]
        ready = http_ready(f"{self.urls[0]}/health")
        self._process = Process.start("serve", command, log=self.folder / "serve.log", ready=ready)
        self.cleanup.enter_context(self._process)
