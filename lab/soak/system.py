"""What the traffic, the faults and the checks need from either mode."""

import asyncio
import hashlib
import random
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from pathlib import Path

import aiohttp
from redis import Redis

from lab.soak.plan import Plan, Service
from lab.soak.server import Receipt, Server

POLL_SECONDS = 0.25
SCRAPE_TIMEOUT = aiohttp.ClientTimeout(total=5)
DRAIN_SECONDS = 60.0
"""Longer than any request, so a process that needs more is stuck."""
ADMIN = "operator"
OPTIONAL_FLAGS = (
    "--server-header",
    "--no-id-affinity",
    "--timeout=20s",
    "--jobs-max-backlog=5000",
    "--balancer=picker",
)
"""Each start of a gateway draws some of these. None of them changes what the checks expect."""


def credentials(tenant: str) -> dict[str, str]:
    """Return the header with a tenant's API key."""
    return {"X-Api-Key": "sk-" + hashlib.sha256(tenant.encode()).hexdigest()[:32]}


def viewer_of(tenant: str) -> str:
    """Return the name for the `credentials` of a tenant's second key, which has the grant `metrics`."""
    return f"{tenant} viewer"


def child_pids(pid: int) -> dict[str, int]:
    """Return a gateway's children: `envoy`, `redis` and `jobs`."""
    names = {"envoy": "envoy", "redis-server": "redis", "valkey-server": "redis"}
    children = {}
    with suppress(OSError):  # it is restarting
        for child in Path(f"/proc/{pid}/task/{pid}/children").read_text(encoding="ascii").split():
            program = Path(f"/proc/{child}/comm").read_text(encoding="utf-8").strip()
            children[names.get(program, "jobs")] = int(child)
    return children


async def wait_for(condition: Callable[[], object], seconds: float) -> bool:
    """Return whether the condition came true in time."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(POLL_SECONDS)
    return True


class System(ABC):
    """The product with its servers and dependencies. Closing `cleanup` ends all its processes."""

    def __init__(self, plan: Plan, folder: Path, http: aiohttp.ClientSession, jobs_keep: str) -> None:
        self.plan = plan
        self.folder = folder
        self.http = http
        self.cleanup = ExitStack()
        self.urls: list[str] = []
        self.metrics_urls: list[str] = []
        self.last_restarts: dict[str, tuple[float, float]] = {}  # by URL, when each began and ended
        self.servers: list[Server] = []
        self.receipts: dict[str, Receipt] = {}
        self._rng = random.Random(plan.seed)  # noqa: S311 - not a secret
        keys = [f"{tenant} {credentials(tenant)['X-Api-Key']}" for tenant in (*plan.tenants, ADMIN)]
        viewers = [f"{tenant} {credentials(viewer_of(tenant))['X-Api-Key']} metrics" for tenant in plan.tenants]
        (folder / "keys").write_text("\n".join(viewers + keys) + " admin\n", encoding="utf-8")
        self._flags = ["--jobs", f"--jobs-keep={jobs_keep}", f"--api-keys-file={folder}/keys", "--log-format=json"]
        self._flags.append(f"--profiles={Path(__file__).with_name('profile.yaml')}")

    def draw_flags(self) -> list[str]:
        """Draw the flags for one start of a gateway."""
        return self._flags + self._rng.sample(OPTIONAL_FLAGS, 2)

    def replicas(self, service: Service) -> list[Server]:
        """Return a service's servers that accept connections."""
        return [server for server in self.servers if server.service == service and server.is_listening]

    def ready_replicas(self, service: Service) -> list[Server]:
        """Return a service's servers that may get requests."""
        return self.replicas(service)

    def log_lines(self) -> list[str]:
        """Return everything that the product has logged."""
        return [line for log in self.folder.glob("*.log") for line in log.read_text(errors="replace").splitlines()]

    async def scrape(self) -> dict[str, list[str]]:
        """Return the samples above zero of each metrics URL that answers."""
        samples = {}
        for url in self.metrics_urls:
            with suppress(aiohttp.ClientError, TimeoutError):
                async with self.http.get(url, headers=credentials(ADMIN), timeout=SCRAPE_TIMEOUT) as response:
                    response.raise_for_status()
                    lines = (await response.text()).splitlines()
                samples[url] = [line for line in lines if line.startswith("trimtab") and float(line.split()[-1])]
        return samples

    def oversized_fleets(self) -> list[str]:
        """Describe each autoscaled fleet that is above its minimum."""
        return []

    @abstractmethod
    async def start(self) -> None:
        """Start everything."""

    @abstractmethod
    def pids(self) -> dict[str, int]:
        """Return the process IDs of the product and of `redis`, by name."""

    @abstractmethod
    def redis_client(self) -> Redis:
        """Connect to the Redis that stores the jobs."""

    @abstractmethod
    async def restart_gateway(self, *, kill: bool) -> None:
        """Stop the first gateway with SIGTERM or SIGKILL, and start it with other flags."""

    @abstractmethod
    async def roll_out(self, service: Service) -> None:
        """Replace a service's servers gracefully."""

    @abstractmethod
    def outage(self, component: str) -> AbstractAsyncContextManager[None]:
        """Take a component down for the duration of the context."""
